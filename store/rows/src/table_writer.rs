//! Encodes rows as a table file, without using the disk. Raft snapshots and restores send such files to databases that ingest them.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::PathBuf;

use crate::ingest::TempSstFile;
use crate::{DB, Options, memory};

/// The most bytes that [`DB::stream_sst`] passes on at once. Request threads handle a chunk of a raft snapshot without yielding.
pub const SST_CHUNK_BYTES: usize = 128 << 10;
/// A file ends when its index may have this size. RocksDB builds the index in memory, where it takes up to five times as much.
pub const INDEX_BYTES_MAX: u64 = 8 << 20;

impl DB {
    /// Makes a file of rows for [`Self::ingest_sst`], of this or another database of the same kind. `write` adds the rows, in order.
    /// Without rows, the result is empty.
    ///
    /// # Errors
    /// `write` has failed, or the file cannot be made.
    pub fn build_sst(
        &self,
        options: &Options,
        write: impl FnOnce(&mut TableWriter<'_>) -> Result<(), String>,
    ) -> Result<Vec<u8>, String> {
        let mut file = Vec::new();
        let append = |chunk: Vec<u8>| {
            file.extend_from_slice(&chunk);
            Ok(())
        };
        self.stream_sst(options, append, write)?;
        Ok(file)
    }

    /// Like [`Self::build_sst`], but passes the file to `send` in chunks while it grows.
    ///
    /// # Errors
    /// `write` or `send` has failed, or the file cannot be made.
    pub fn stream_sst(
        &self,
        options: &Options,
        mut send: impl FnMut(Vec<u8>) -> Result<(), String>,
        write: impl FnOnce(&mut TableWriter<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        let encoder = match self.disk() {
            Some(_) => {
                let (buffer, table) = (FileBuffer::new(self)?, rocksdb::SstFileWriter::create(options));
                table.open(&buffer.path).map_err(unusable)?;
                Encoder::Disk { table, buffer, sent_at: 0 }
            }
            None => Encoder::Memory(Vec::new()),
        };
        let mut writer = TableWriter { encoder, index: IndexSize::default(), has_rows: false, send: &mut send };
        write(&mut writer)?;
        if writer.has_rows { writer.finish() } else { Ok(()) }
    }
}

/// Writes rows to a file, in order.
pub struct TableWriter<'a> {
    encoder: Encoder<'a>,
    index: IndexSize,
    has_rows: bool,
    send: &'a mut dyn FnMut(Vec<u8>) -> Result<(), String>,
}

enum Encoder<'a> {
    /// In RocksDB's format. `sent_at` is the size of the file when the buffer was last emptied.
    Disk { table: rocksdb::SstFileWriter<'a>, buffer: FileBuffer, sent_at: u64 },
    /// For a database in memory.
    Memory(Vec<u8>),
}

impl TableWriter<'_> {
    /// Adds a row, which must come after all others.
    ///
    /// # Errors
    /// If it cannot be written or sent, or is out of order.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        self.has_rows = true;
        match &mut self.encoder {
            Encoder::Disk { table, buffer, sent_at } => {
                table.put(key, value).map_err(|error| error.to_string())?;
                self.index.add(key, table.file_size());
                if table.file_size() >= *sent_at + SST_CHUNK_BYTES as u64 {
                    *sent_at = table.file_size();
                    buffer.drain(self.send)?;
                }
            }
            Encoder::Memory(bytes) => memory::encode(bytes, key, value),
        }
        Ok(())
    }

    /// Whether the file has reached `bytes_max`, or its index [`INDEX_BYTES_MAX`].
    pub fn is_full(&self, bytes_max: u64) -> bool {
        self.bytes() >= bytes_max || self.index.is_full()
    }

    /// The size of the file so far.
    pub fn bytes(&self) -> u64 {
        match &self.encoder {
            Encoder::Disk { table, .. } => table.file_size(),
            Encoder::Memory(bytes) => bytes.len() as u64,
        }
    }

    fn finish(self) -> Result<(), String> {
        match self.encoder {
            Encoder::Disk { mut table, buffer, .. } => {
                table.finish().map_err(|error| error.to_string())?;
                buffer.drain(self.send)
            }
            Encoder::Memory(bytes) => bytes.chunks(SST_CHUNK_BYTES).try_for_each(|chunk| (self.send)(chunk.to_vec())),
        }
    }
}

/// An upper bound for the index of the table file that is being written.
///
/// The index has one key for each block of rows, and cannot shorten keys that have a long common prefix. So it can be far larger than the
/// compressed rows.
#[derive(Debug, Default)]
pub struct IndexSize {
    bytes: u64,
    /// The longest key since the file last grew, which it does by whole blocks.
    longest_key: u64,
    file_bytes: u64,
}

impl IndexSize {
    /// Counts a row's `key`, when the file has `file_bytes`. A smaller size than before means that the next file has begun.
    pub fn add(&mut self, key: &[u8], file_bytes: u64) {
        if file_bytes != self.file_bytes {
            let bytes = if file_bytes < self.file_bytes { 0 } else { self.bytes + self.longest_key };
            *self = Self { bytes, longest_key: 0, file_bytes };
        }
        self.longest_key = self.longest_key.max(key.len() as u64);
    }

    /// Whether the index may have reached [`INDEX_BYTES_MAX`].
    pub fn is_full(&self) -> bool {
        self.bytes >= INDEX_BYTES_MAX
    }
}

/// A file that is emptied while it is written. RocksDB writes tables only to paths, and syncs them, which a pipe does not allow.
struct FileBuffer {
    file: File,
    path: PathBuf,
    _on_disk: Option<TempSstFile>,
}

impl FileBuffer {
    /// In memory, or in the directory of `db` on systems without `/proc`.
    fn new(db: &DB) -> Result<Self, String> {
        #[cfg(target_os = "linux")]
        if std::path::Path::new("/proc/self/fd").exists() {
            let file = rustix::fs::memfd_create("table", rustix::fs::MemfdFlags::CLOEXEC).map_err(unusable)?;
            let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file)).into();
            return Ok(Self { file: file.into(), path, _on_disk: None });
        }
        let temporary = db.temp_sst_file()?;
        let file = File::create_new(&temporary.0).map_err(unusable)?;
        Ok(Self { file, path: temporary.0.clone(), _on_disk: Some(temporary) })
    }

    /// Passes on all bytes that were written since the last call.
    fn drain(&self, send: &mut dyn FnMut(Vec<u8>) -> Result<(), String>) -> Result<(), String> {
        while let Some(chunk) = self.take().map_err(unusable)? {
            send(chunk)?;
        }
        Ok(())
    }

    /// The next bytes that were written, if there are any.
    fn take(&self) -> io::Result<Option<Vec<u8>>> {
        let mut chunk = Vec::with_capacity(SST_CHUNK_BYTES);
        if (&self.file).take(SST_CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
            return Ok(Some(chunk));
        }
        // Writer and reader keep their positions, and continue behind a hole.
        self.file.set_len(0).map(|()| None)
    }
}

fn unusable(error: impl std::fmt::Display) -> String {
    format!("the buffer of a table file cannot be used: {error}")
}
