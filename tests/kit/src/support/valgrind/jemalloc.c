/* Makes valgrind replace the functions of jemalloc's own API that the relay's Rust code calls.
 *
 * Valgrind replaces only the standard functions, such as `malloc` and `free`. Rust allocates with `malloc` but frees with
 * `sdallocx`, so jemalloc would otherwise be handed blocks that it has never allocated. `NONE` stands for the executable. */

#include <malloc.h>
#include <stdlib.h>
#include <string.h>
#include <valgrind/valgrind.h>

/* These are the bits of jemalloc's `flags` that hold the alignment's logarithm, and the bit that asks for zeroed memory. */
#define ALIGNMENT_BITS 0x3f
#define ZERO_BIT 0x40

static void *allocate(size_t size, int flags) {
    void *block = memalign((size_t)1 << (flags & ALIGNMENT_BITS), size);
    if (block && (flags & ZERO_BIT))
        memset(block, 0, size);
    return block;
}

void *I_REPLACE_SONAME_FNNAME_ZU(NONE, mallocx)(size_t size, int flags) {
    return allocate(size, flags);
}

void *I_REPLACE_SONAME_FNNAME_ZU(NONE, rallocx)(void *old, size_t size, int flags) {
    size_t old_size = malloc_usable_size(old);
    void *block = allocate(size, flags);
    if (block) {
        memcpy(block, old, old_size < size ? old_size : size);
        free(old);
    }
    return block;
}

void I_REPLACE_SONAME_FNNAME_ZU(NONE, sdallocx)(void *block, size_t size, int flags) {
    (void)size;
    (void)flags;
    free(block);
}
