# Compiles RocksDB from the unity files that xtask's rocksdb.rs has written to the current directory.
# CRATE and LZ4 are the directories of librocksdb-sys and of lz4-sys. The flags are the crate's own for Linux.
# A section for each function lets the linker drop what Skep does not call.
FLAGS = -std=c++20 $(OPTIMIZE) -w -fPIC -ffunction-sections -fdata-sections -include cstdint \
	-DNDEBUG -DLZ4 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX \
	-DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT \
	-DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT \
	-I$(CRATE)/rocksdb/include -I$(CRATE)/rocksdb -I$(CRATE)/rocksdb/third-party/gtest-1.8.1/fused-src -I$(LZ4)/liblz4/lib
PARTS = $(patsubst %.cc,%.o,$(sort $(wildcard part-*.cc)))

.DELETE_ON_ERROR:

librocksdb.a: $(PARTS)
	@$(AR) crs $@ $^

%.o: %.cc
	@echo "x: compiling RocksDB: $* of $(words $(PARTS))" >&2
	@$(CXX) $(FLAGS) -c $< -o $@

# Instead, merges the package in conda/ with the host's compression libraries, and checks that the result links. The package
# needs a newer C++ library than Debian 12 has.
COMPRESSION = $(foreach name,snappy zstd z,$(shell $(CC) -print-file-name=lib$(name).a))
.PHONY: packaged
packaged:
	{ echo create librocksdb.a; printf 'addlib %s\n' conda/lib/librocksdb.a $(COMPRESSION); echo save; } | $(AR) -M
	strip --strip-debug -o libstdc++.a conda/lib/gcc/*/*/libstdc++.a
	echo 'int main() {}' | $(CC) -xc - -u rocksdb_open -L. -lrocksdb -lstdc++ -lm -Wl,conda/lib/liblz4.so
