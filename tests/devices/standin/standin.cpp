// A backend of PyTorch with two devices, whose storages are memory of the host. Operations run on the CPU.
// It counts bytes, copies and synchronizations, runs out of memory at a limit, and can break.
#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/CPUFallback.h>
#include <ATen/ops/_reshape_alias_native.h>
#include <ATen/ops/as_strided_native.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/view_native.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <torch/library.h>

#include <atomic>
#include <cstring>

using namespace at;
using std::optional;

// Python reads and writes these through ctypes.
extern "C" {
std::atomic<long> allocated, peak, limit{1L << 60}, is_broken;
std::atomic<long> copies_to_host, bytes_to_host, bytes_to_device, unsynchronized_copies;
}

namespace {

constexpr auto TYPE = DeviceType::PrivateUse1;
constexpr DeviceIndex COUNT = 2;
constexpr size_t HEAD = 64;  // before each allocation: its size
const DispatchKeySet KEYS(DispatchKey::PrivateUse1);

thread_local DeviceIndex current = 0;
thread_local bool is_in_operation = false;
std::atomic<bool> is_busy[COUNT];  // a device has had work since its last synchronization

void check_health() {
  if (is_broken) throw c10::AcceleratorError({__func__, __FILE__, __LINE__}, 214, "uncorrectable ECC error encountered");
}

struct Memory : Allocator {
  static void release(void* head) {
    allocated -= *static_cast<long*>(head);
    free(head);
  }
  DataPtr allocate(size_t nbytes) override {
    check_health();
    TORCH_CHECK_WITH(OutOfMemoryError, allocated + long(nbytes) <= limit, "out of memory: ", nbytes, " more bytes");
    auto* head = static_cast<char*>(aligned_alloc(HEAD, (nbytes + 2 * HEAD - 1) / HEAD * HEAD));
    *reinterpret_cast<long*>(head) = nbytes;
    peak = std::max<long>(peak, allocated += nbytes);
    return {head + HEAD, head, &release, Device(TYPE, current)};
  }
  void copy_data(void* to, const void* from, size_t nbytes) const override { memcpy(to, from, nbytes); }
} memory;

struct Guard : c10::impl::NoOpDeviceGuardImpl<TYPE> {
  DeviceIndex deviceCount() const noexcept override { return COUNT; }
  Device getDevice() const override { return Device(TYPE, current); }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override { current = device.has_index() ? device.index() : current; }
  Device exchangeDevice(Device device) const override {
    auto before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const noexcept override { return Stream(Stream::DEFAULT, device); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  void record(void**, const Stream&, const DeviceIndex, const c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeDevice(const DeviceIndex index) const override {
    check_health();
    is_busy[index] = false;
  }
};

void grow(const Storage& storage, size_t nbytes) {
  c10::DeviceGuard guard(storage.device());
  auto data = memory.allocate(nbytes);
  if (storage.data()) memcpy(data.get(), storage.data(), std::min(nbytes, storage.nbytes()));
  storage.set_data_ptr_noswap(std::move(data));
  storage.set_nbytes(nbytes);
}

struct Hooks : PrivateUse1HooksInterface {
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  void resizePrivateUse1Bytes(const Storage& storage, size_t nbytes) const override { grow(storage, nbytes); }
};

Tensor make_empty(IntArrayRef shape, optional<ScalarType> type, optional<Layout>, optional<Device> device,
                  optional<bool>, optional<MemoryFormat> format) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(shape, &memory, KEYS, dtype_or_default(type), format);
}

Tensor make_strided(IntArrayRef shape, IntArrayRef strides, optional<ScalarType> type, optional<Layout>,
                    optional<Device> device, optional<bool>) {
  c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(shape, strides, &memory, KEYS, dtype_or_default(type));
}

Tensor on_cpu(const Tensor& one) {
  return one.is_cpu() ? one : from_blob(one.data_ptr(), one.sizes(), one.strides(), one.options().device(kCPU));
}

Tensor copy_from(const Tensor& from, const Tensor& to, bool) {
  check_health();
  if (!to.is_cpu()) {
    is_busy[to.device().index()] = true;
    if (from.is_cpu() && !is_in_operation) bytes_to_device += from.nbytes();
  } else if (!is_in_operation) {
    copies_to_host++;
    bytes_to_host += from.nbytes();
    unsynchronized_copies += is_busy[from.device().index()];
  }
  if (to.numel()) on_cpu(to).copy_(on_cpu(from));
  return to;
}

void give_form(const Tensor& one, IntArrayRef shape, IntArrayRef strides, int64_t offset) {
  auto* inner = one.unsafeGetTensorImpl();
  if (strides.data() && strides.size() == shape.size()) {
    inner->set_sizes_and_strides(shape, strides, offset);
  } else {
    inner->set_sizes_contiguous(shape);
    inner->set_storage_offset(offset);
  }
  size_t nbytes = at::detail::computeStorageNbytes(one.sizes(), one.strides(), one.itemsize(), offset);
  if (nbytes > one.storage().nbytes()) grow(one.storage(), nbytes);
}

const Tensor& resize(const Tensor& one, IntArrayRef shape, optional<MemoryFormat>) {
  if (one.sizes() != shape) give_form(one, shape, {}, one.storage_offset());
  return one;
}

Tensor resize_and_copy(const Tensor& from, const Tensor& to) { return copy_from(from, resize(to, from.sizes(), {}), false); }

Tensor& set_part(Tensor& one, Storage storage, int64_t offset, IntArrayRef shape, IntArrayRef strides) {
  TORCH_CHECK(storage.device() == one.device(), "a tensor on ", one.device(), " gets a storage on ", storage.device());
  one.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
  give_form(one, shape, strides, offset);
  return one;
}

Tensor& set_whole(Tensor& one, Storage storage) {
  return set_part(one, storage, 0, {int64_t(storage.nbytes() / one.itemsize())}, {});
}

Tensor strided_view(const Tensor& one, IntArrayRef shape, IntArrayRef strides, optional<int64_t> offset) {
  return native::as_strided_tensorimpl(one, shape, strides, offset);
}

void on_host(const c10::OperatorHandle& operation, torch::jit::Stack* stack) {
  struct Within {
    bool before = std::exchange(is_in_operation, true);
    ~Within() { is_in_operation = before; }
  } within;
  native::cpu_fallback(operation, stack);
}

const bool has_hooks = (RegisterPrivateUse1HooksInterface(new Hooks), true);

}  // namespace

REGISTER_ALLOCATOR(TYPE, &memory);
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

TORCH_LIBRARY_IMPL(aten, PrivateUse1, library) {
  library.impl("empty.memory_format", make_empty);
  library.impl("empty_strided", make_strided);
  library.impl("_copy_from", copy_from);
  library.impl("_copy_from_and_resize", resize_and_copy);
  library.impl("resize_", resize);
  library.impl("set_.source_Storage", set_whole);
  library.impl("set_.source_Storage_storage_offset", set_part);
  library.impl("as_strided", strided_view);
  library.impl("view", native::view);
  library.impl("_reshape_alias", native::_reshape_alias);
}

TORCH_LIBRARY_IMPL(_, PrivateUse1, library) { library.fallback(torch::CppFunction::makeFromBoxedFunction<&on_host>()); }
