//! The last known addresses of the other stores. With them, stores find each other as soon as the whole cluster restarts, before placement
//! has a leader. They are only a hint: placement's addresses replace them, and nothing is lost without them.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use braid_common::file_checksum;
use braid_host::transport::AddressBook;
use braid_proto::pb::Domain;
use braid_world::world;
use tracing::warn;

use super::write_retry::WriteRetry;

/// One line for each store: id, space, `host:port`.
pub(super) const FILE: &str = "neighbours";
const TEMPORARY_FILE: &str = "neighbours.new";

/// Adds the addresses saved in `data_dir` to `book`.
pub fn load(data_dir: &Path, book: &AddressBook) {
    let verified = |text: String| -> io::Result<String> {
        file_checksum::verify_lines(text.lines())?;
        Ok(text)
    };
    let text = match fs::read_to_string(data_dir.join(FILE)).and_then(verified) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            return warn!(%error, file = FILE, "cannot read the addresses of the other stores; placement will send them");
        }
    };
    for (id, address) in text.lines().filter_map(parse) {
        book.set(Domain::Store, id, address);
    }
}

/// Saves the addresses in `book` whenever they change, and retries if that fails.
pub async fn persist_changes(data_dir: Arc<Path>, book: AddressBook) {
    let (mut changes, mut retry) = (book.changes(), WriteRetry::default());
    loop {
        // Marked as seen before reading, so that changes in between are saved in the next round.
        changes.borrow_and_update();
        let lines: String =
            book.all(Domain::Store).into_iter().map(|(id, address)| format!("{id} {address}\n")).collect();
        let to = Arc::clone(&data_dir);
        retry.is_written(FILE, world::off_thread(move || write(&to, &lines)).await);
        let changed = tokio::select! {
            changed = changes.changed() => changed,
            () = retry.due() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

fn write(data_dir: &Path, lines: &str) -> io::Result<()> {
    let temporary = data_dir.join(TEMPORARY_FILE);
    fs::write(&temporary, file_checksum::seal_text(lines))?;
    fs::rename(temporary, data_dir.join(FILE))
}

fn parse(line: &str) -> Option<(u64, &str)> {
    let (id, address) = line.split_once(' ')?;
    Some((id.parse().ok()?, address)).filter(|(id, address)| *id != 0 && address.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_remembered_is_recalled_and_damage_is_passed_over() {
        let data_dir = tempfile::tempdir().expect("a folder");
        load(data_dir.path(), &AddressBook::default());
        write(data_dir.path(), "3 10.0.0.3:2380\nnot a line\n0 nobody:1\n7 host").expect("written");
        let book = AddressBook::default();
        load(data_dir.path(), &book);
        assert_eq!(book.all(Domain::Store), [(3, Arc::from("10.0.0.3:2380"))]);

        let (path, book) = (data_dir.path().join(FILE), AddressBook::default());
        fs::write(&path, fs::read_to_string(&path).expect("it exists").replace("0.3:", "0.2:")).expect("written");
        load(data_dir.path(), &book);
        assert!(book.all(Domain::Store).is_empty(), "its checksum does not match");
    }

    #[tokio::test]
    async fn changes_are_written_down() {
        let data_dir = tempfile::tempdir().expect("a folder");
        let book = AddressBook::default();
        let path = Arc::from(data_dir.path());
        let task = tokio::spawn(persist_changes(path, book.clone()));
        book.set(Domain::Store, 2, "127.0.0.1:9");
        let recalled = AddressBook::default();
        while recalled.get(Domain::Store, 2).is_none() {
            tokio::task::yield_now().await;
            load(data_dir.path(), &recalled);
        }
        task.abort();
    }
}
