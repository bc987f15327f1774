"""Say which GPUs `make gpu-test` finds, and fail if there is none."""

import sys

import torch

if not torch.cuda.is_available():
    why = "finds no CUDA device" if torch.backends.cuda.is_built() else "is built without CUDA"
    sys.exit(f"There is no GPU to test on: PyTorch {torch.__version__} {why}. No test has run.")
print("Testing on", ", ".join(map(torch.cuda.get_device_name, range(torch.cuda.device_count()))))
