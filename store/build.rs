//! Compiles the one interface of RocksDB that its C API lacks, against the headers of the version that is linked.

const SOURCE: &str = "src/engine/file_cuts.cc";

fn main() {
    println!("cargo:rerun-if-changed={SOURCE}");
    let sources = std::env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("librocksdb-sys exports its directory");
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .define("NDEBUG", None)
        .debug(false)
        .flag("-isystem")
        .flag(format!("{sources}/rocksdb/include"))
        // librocksdb-sys links the standard library.
        .cpp_link_stdlib(None)
        .file(SOURCE)
        .compile("file_cuts");
}
