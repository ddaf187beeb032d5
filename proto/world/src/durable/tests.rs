//! Tests of bulk writes. They rely on how Linux syncs devices.

use super::*;

#[test]
fn a_bulk_writer_syncs_before_it_exceeds_its_limit() {
    // This device accepts every write, and rejects every sync.
    let mut out = BulkWriter::new(File::options().write(true).open("/dev/null").expect("it exists"));
    assert_eq!(out.write(&vec![0; 2 * BYTES_PER_SYNC]).ok(), Some(BYTES_PER_SYNC));
    assert!(out.write(&[0]).is_err());

    let mut out = BulkWriter::new(tempfile::tempfile().expect("a file"));
    out.write_all(&vec![0; 2 * BYTES_PER_SYNC + 1]).expect("written");
    assert_eq!(out.file.metadata().expect("it exists").len(), 2 * BYTES_PER_SYNC as u64 + 1);
}
