"""The word of a slot in shared memory. It contains the state, and changes by compare-and-swap.

::

    fence (32 bits) | cycle (20) | state (4) | CRC-8 of the rest

An invalid word reads as DAMAGED: the polynomial 0x97 always detects up to three wrong bits. A word of zeros is EMPTY.
All accesses are sequentially consistent.
"""

from libc.stdint cimport uint64_t

cdef enum State:
    _EMPTY = 0              # no slot: the entry was never used, or was given back
    _TAKING = 1             # the owner is changing
    _MAKING = 2             # the owner creates the memory
    _FREE = 3
    _WRITING = 4
    _WHOLE = 5
    _REFUSED = 6            # was being written when its generation ended; can be used like FREE
    _DAMAGED = 15

cdef enum:
    CYCLES = 1 << 20

cdef extern from *:
    """
    #include <stdatomic.h>
    #include <stdint.h>

    static inline uint64_t tg_load(uint64_t *word)
    {
        return atomic_load((_Atomic uint64_t *)word);
    }

    static inline void tg_store(uint64_t *word, uint64_t value)
    {
        atomic_store((_Atomic uint64_t *)word, value);
    }

    static inline int tg_swap(uint64_t *word, uint64_t before, uint64_t after)
    {
        return atomic_compare_exchange_strong((_Atomic uint64_t *)word, &before, after);
    }

    static inline void tg_lift(uint64_t *word, uint64_t value)
    {
        uint64_t now = atomic_load((_Atomic uint64_t *)word);
        while (now < value && !atomic_compare_exchange_weak((_Atomic uint64_t *)word, &now, value)) {}
    }

    /* Plain stores that follow the fence cannot move before an earlier swap. Plain loads that precede it cannot move
       after a later atomic load. */
    static inline void tg_fence(void)
    {
        atomic_thread_fence(memory_order_seq_cst);
    }

    /* A CRC is linear, so each of its bits is the parity of some bits of the message. A snapshot of one task checks or
       makes about 15 words. The eight parities are computed in parallel, whereas each lookup in the usual table has to
       wait for the one before. */
    static inline uint64_t tg_word(uint64_t fence, uint64_t cycle, uint64_t state)
    {
        static const uint64_t covered[8] = {
            0x97dce2d585136f00, 0xb865277e8f35b100, 0xe716ac289b780d00, 0xce2d585136f01a00,
            0x0b865277e8f35b00, 0x170ca4efd1e6b600, 0x2e1949dfa3cd6c00, 0xcbee716ac289b700,
        };
        uint64_t body = fence << 32 | (cycle & 0xfffff) << 12 | (state & 15) << 8, check = 0;
        #pragma GCC unroll 8
        for (int bit = 0; bit < 8; bit++)
            check |= (uint64_t)__builtin_parityll(body & covered[bit]) << bit;
        return body | check;
    }

    static inline uint64_t tg_state(uint64_t word)
    {
        return word == tg_word(word >> 32, word >> 12, word >> 8) ? word >> 8 & 15 : 15;
    }

    static inline uint64_t tg_cycle(uint64_t word) { return word >> 12 & 0xfffff; }
    static inline uint64_t tg_word_fence(uint64_t word) { return word >> 32; }
    """
    uint64_t load "tg_load"(uint64_t* word) noexcept nogil
    void store "tg_store"(uint64_t* word, uint64_t value) noexcept nogil
    bint swap "tg_swap"(uint64_t* word, uint64_t before, uint64_t after) noexcept nogil
    void lift "tg_lift"(uint64_t* word, uint64_t value) noexcept nogil
    void fence "tg_fence"() noexcept nogil
    uint64_t word_of "tg_word"(uint64_t fence, uint64_t cycle, uint64_t state) noexcept nogil
    uint64_t state_of "tg_state"(uint64_t word) noexcept nogil
    uint64_t cycle_of "tg_cycle"(uint64_t word) noexcept nogil
    uint64_t fence_of "tg_word_fence"(uint64_t word) noexcept nogil
