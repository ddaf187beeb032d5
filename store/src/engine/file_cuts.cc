// Lets Rust decide where RocksDB's compactions end their files. The C API offers that only for prefixes of a fixed length.
// file_cuts.rs has the decisions, and the other side of these declarations.

#include <cstdint>
#include <memory>

#include "rocksdb/options.h"
#include "rocksdb/sst_partitioner.h"

// As in RocksDB's db/c.cc.
struct rocksdb_options_t {
  rocksdb::Options rep;
};

struct BraidCutCallbacks {
  void* (*new_cutter)(const void* rule, int output_level);
  bool (*cuts_between)(void* cutter, const char* previous, size_t previous_size, const char* key, size_t key_size,
                       uint64_t file_bytes);
  void (*drop_cutter)(void* cutter);
  void (*drop_rule)(void* rule);
};

namespace {

using rocksdb::Slice;

constexpr char kName[] = "braid.file_cuts";

class Cutter : public rocksdb::SstPartitioner {
 public:
  Cutter(void* cutter, const BraidCutCallbacks& callbacks)
      : cutter_(cutter, callbacks.drop_cutter), callbacks_(callbacks) {}

  const char* Name() const override { return kName; }

  rocksdb::PartitionerResult ShouldPartition(const rocksdb::PartitionerRequest& request) override {
    const Slice &previous = *request.prev_user_key, &key = *request.current_user_key;
    const bool cuts = callbacks_.cuts_between(cutter_.get(), previous.data(), previous.size(), key.data(), key.size(),
                                              request.current_output_file_size);
    return cuts ? rocksdb::kRequired : rocksdb::kNotRequired;
  }

  // No cut is worth rewriting a file that could move down as it is.
  bool CanDoTrivialMove(const Slice&, const Slice&) override { return true; }

 private:
  const std::unique_ptr<void, void (*)(void*)> cutter_;
  const BraidCutCallbacks callbacks_;
};

class CutterFactory : public rocksdb::SstPartitionerFactory {
 public:
  CutterFactory(void* rule, const BraidCutCallbacks& callbacks)
      : rule_(rule, callbacks.drop_rule), callbacks_(callbacks) {}

  const char* Name() const override { return kName; }

  std::unique_ptr<rocksdb::SstPartitioner> CreatePartitioner(
      const rocksdb::SstPartitioner::Context& context) const override {
    return std::make_unique<Cutter>(callbacks_.new_cutter(rule_.get(), context.output_level), callbacks_);
  }

 private:
  const std::unique_ptr<void, void (*)(void*)> rule_;
  const BraidCutCallbacks callbacks_;
};

}  // namespace

// Takes the ownership of `rule`, and copies `callbacks`.
extern "C" void braid_set_file_cuts(rocksdb_options_t* options, void* rule, const BraidCutCallbacks* callbacks) {
  options->rep.sst_partitioner_factory = std::make_shared<CutterFactory>(rule, *callbacks);
}
