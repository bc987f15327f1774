"""The generator of `Context.rng`, in a tenth of the time that NumPy takes to make it.

It has the numbers of ``default_rng(SeedSequence(seed, spawn_key=(task, epoch)))``. NumPy guarantees that these never
change (NEP 19), and `tests/native/test_seeding.py` compares them. Most of NumPy's time goes into small arrays and
objects. So this module computes the state itself, and gives it to the generator of the last epoch if nobody has kept
that. The constants are those of O'Neill's `seed_seq_fe` and PCG64: https://www.pcg-random.org/.
"""

cimport cython
from cpython.ref cimport Py_REFCNT
from libc.stdint cimport uint32_t, uint64_t

import numpy as np
from numpy.random import PCG64, Generator, SeedSequence
from numpy.random.bit_generator import ISpawnableSeedSequence

cdef extern from *:
    """
    /* From four words of seed to the state and the increment of PCG64, each as its high and its low word. */
    static void tg_seed_pcg64(uint64_t* words) {
        const __uint128_t multiplier = (__uint128_t)0x2360ED051FC65DA4ULL << 64 | 0x4385DF649FCCF645ULL;
        __uint128_t increment = ((__uint128_t)words[2] << 64 | words[3]) << 1 | 1;
        __uint128_t state = (increment + ((__uint128_t)words[0] << 64 | words[1])) * multiplier + increment;
        words[0] = state >> 64, words[1] = state, words[2] = increment >> 64, words[3] = increment;
    }
    """
    void seed_pcg64 "tg_seed_pcg64"(uint64_t* words)

cdef enum:
    POOL = 4

cdef struct Mixer:
    uint32_t pool[POOL]
    uint32_t constant


cdef inline uint32_t hashed(uint32_t word, uint32_t* constant, uint32_t multiplier) noexcept:
    word ^= constant[0]
    constant[0] *= multiplier
    word *= constant[0]
    return word ^ (word >> 16)


cdef inline void mix_into(Mixer* mixer, int at, uint32_t word) noexcept:
    word = 0xCA01F9DDU * mixer.pool[at] - 0x4973F715U * hashed(word, &mixer.constant, 0x931E8875U)
    mixer.pool[at] = word ^ (word >> 16)


cdef void absorb(Mixer* mixer, uint64_t number) noexcept:
    """Mix a number of a spawn key into the pool: one word, or two if it has more than 32 bits."""
    cdef int at
    for at in range(POOL):
        mix_into(mixer, at, <uint32_t>number)
    if number >> 32:
        absorb(mixer, number >> 32)


cdef class EpochSeed:
    """Stands in for the `SeedSequence` of a generator, and makes that only if somebody asks for more than the state."""
    cdef object seed, sequence
    cdef uint64_t task, epoch
    cdef uint64_t words[4]

    def generate_state(self, n_words, dtype=np.uint32):
        if n_words == 4 and dtype is np.uint64:
            return np.array([self.words[0], self.words[1], self.words[2], self.words[3]], dtype)
        return self.real().generate_state(n_words, dtype)

    cdef object real(self):
        if self.sequence is None:
            self.sequence = SeedSequence(self.seed, spawn_key=(self.task, self.epoch))
        return self.sequence

    def __getattr__(self, name):
        return getattr(self.real(), name)

    def __reduce__(self):
        return self.real().__reduce__()


ISpawnableSeedSequence.register(EpochSeed)


@cython.final
cdef class EpochGenerators:
    """Makes the generators of one task."""
    cdef object seed, generator, bits
    cdef EpochSeed current
    cdef uint64_t task
    cdef Mixer mixer                # with the seed and the task
    cdef Py_ssize_t references      # to the generator and its parts, if only this object has them
    cdef dict state, numbers

    def __init__(self, seed, uint64_t task):
        cdef int source, at
        self.seed, self.task, self.mixer.constant = seed, task, 0x43B0D7E5U
        for at in range(POOL):
            self.mixer.pool[at] = hashed(seed >> 32 * at & 0xFFFFFFFF, &self.mixer.constant, 0x931E8875U)
        for source in range(POOL):
            for at in range(POOL):
                if at != source:
                    mix_into(&self.mixer, at, self.mixer.pool[source])
        absorb(&self.mixer, task)
        self.numbers = {}
        self.state = {"bit_generator": "PCG64", "state": self.numbers, "has_uint32": 0, "uinteger": 0}

    def of_epoch(self, uint64_t epoch):
        """Return the generator of an epoch, in its first state."""
        cdef bint is_free = self.generator is not None and self.count_references() == self.references
        cdef uint64_t words[4]
        if not is_free:
            self.current = EpochSeed()
            self.current.seed, self.current.task = self.seed, self.task
        self.current.epoch, self.current.sequence = epoch, None
        self.generate(epoch, self.current.words)
        if is_free:
            words = self.current.words
            seed_pcg64(words)
            self.numbers["state"] = <object>words[0] << 64 | <object>words[1]
            self.numbers["inc"] = <object>words[2] << 64 | <object>words[3]
            self.bits.state = self.state
        else:
            self.bits = PCG64(self.current)
            self.generator = Generator(self.bits)
            self.references = self.count_references()
        return self.generator

    cdef Py_ssize_t count_references(self) noexcept:
        return Py_REFCNT(self.generator) + Py_REFCNT(self.bits) + Py_REFCNT(self.current)

    cdef void generate(self, uint64_t epoch, uint64_t* words) noexcept:
        cdef Mixer mixer = self.mixer
        cdef uint32_t constant = 0x8B51F9DDU
        cdef int at
        absorb(&mixer, epoch)
        for at in range(4):
            words[at] = hashed(mixer.pool[2 * at % POOL], &constant, 0x58F38DEDU)
            words[at] |= <uint64_t>hashed(mixer.pool[(2 * at + 1) % POOL], &constant, 0x58F38DEDU) << 32
