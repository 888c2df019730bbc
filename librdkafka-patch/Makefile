# Compiles the patched file with the compiler and the flags that librdkafka's own build chose, so that both agree on the
# layout of every struct. The Kafka sink's build.rs runs it in Cargo's output directory, where `librdkafka` and `patch` are symbolic links.
# All paths are therefore relative, and none of the build machine's gets into the binary.

include librdkafka/Makefile.config
CPPFLAGS += -Ilibrdkafka/src -Ipatch

# `ar` would keep the members of an old archive.
librdkafka_patch.a: patched_broker.c patch/merge_requests.c
	$(CC) $(CPPFLAGS) $(CFLAGS) -c patched_broker.c -o patched_broker.o
	rm -f $@
	$(AR) crs $@ patched_broker.o

# tests/fuzz.rs runs the tests. Only here are warnings errors, because a newer compiler must not break an installation.
# librdkafka's macros do not check a length for overflow before they reject it, so that check is off.
TEST_CC = $(CC) $(CPPFLAGS) $(filter-out -w,$(CFLAGS)) -I. -isystem librdkafka/src -g -O0 \
	-Werror -Wextra -Wno-unused-parameter -Wno-missing-field-initializers -Wno-unused-but-set-variable \
	-fsanitize=address,undefined -fno-sanitize=signed-integer-overflow -fno-sanitize-recover=all
TEST_LIBS = librdkafka/src/librdkafka.a $(LDFLAGS) $(LIBS)
.PHONY: fuzz_responses test_purge test_versions

# This test includes the patched file, to reach its static functions.
fuzz_responses:
	$(TEST_CC) patch/$@.c $(TEST_LIBS) -o $@
	./$@

test_versions:
	$(TEST_CC) patch/$@.c patched_broker.c $(TEST_LIBS) -o $@
	./$@

# Compiling the patched file with the sanitizers is slow, and this test reaches little of it.
test_purge:
	$(TEST_CC) patch/$@.c librdkafka_patch.a $(TEST_LIBS) -o $@
	./$@
