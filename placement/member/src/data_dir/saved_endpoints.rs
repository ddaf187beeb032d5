//! What a `braid store` has found out by itself: the addresses of placement's members, and the port that it has chosen. So the command that
//! added it still starts it when the server that it names is gone, and it never takes the port of a process that starts later.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use braid_common::file_checksum;
use braid_placement_client::PlacementClient;
use braid_world::{durable, world};

use super::write_retry::WriteRetry;

/// Lines of `port NUMBER` and `member HOST:PORT`.
pub(super) const FILE: &str = "contacts";
const TEMPORARY_FILE: &str = "contacts.new";
/// Interval for checking whether the members have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedEndpoints {
    /// The store's own port, unless a flag has named it.
    pub port: Option<u16>,
    /// The addresses of placement's members.
    pub members: Vec<String>,
}

impl SavedEndpoints {
    /// Reads what is saved in `data_dir`. Fails if the checksum does not match; without one, damaged lines are skipped.
    pub fn load(data_dir: &Path) -> io::Result<Self> {
        match fs::read_to_string(data_dir.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => read.and_then(|text| file_checksum::verify_lines(text.lines()).map(|_| Self::parse(&text))),
        }
    }

    fn parse(text: &str) -> Self {
        let members = text.lines().filter_map(|line| line.strip_prefix("member "));
        Self {
            port: text.lines().find_map(|line| line.strip_prefix("port ")?.parse().ok()).filter(|port| *port != 0),
            members: members.filter(|address| address.contains(':')).map(str::to_owned).collect(),
        }
    }

    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let port = self.port.iter().map(|port| format!("port {port}\n"));
        let text: String = port.chain(self.members.iter().map(|member| format!("member {member}\n"))).collect();
        durable::replace(data_dir, FILE, TEMPORARY_FILE, file_checksum::seal_text(&text).as_bytes())
    }
}

/// Saves `port`, and the members that `placement` knows whenever they change. Retries if that fails.
pub async fn persist_changes(data_dir: Arc<Path>, port: Option<u16>, placement: Arc<PlacementClient>) {
    let (mut saved, mut retry) = (SavedEndpoints::default(), WriteRetry::default());
    loop {
        let now = SavedEndpoints { port, members: placement.endpoints() };
        if now == saved {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        }
        let (to, contacts) = (Arc::clone(&data_dir), now.clone());
        if retry.is_written(FILE, world::off_thread(move || contacts.write(&to)).await) {
            saved = now;
        } else {
            retry.due().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_saved_is_recalled_and_damage_is_skipped() {
        let data_dir = tempfile::tempdir().expect("a folder");
        assert_eq!(SavedEndpoints::load(data_dir.path()).expect("readable"), SavedEndpoints::default());
        let contacts = SavedEndpoints { port: Some(2390), members: vec!["a:1".to_owned(), "[::1]:2".to_owned()] };
        contacts.write(data_dir.path()).expect("written");
        assert_eq!(SavedEndpoints::load(data_dir.path()).expect("readable"), contacts);
        let saved = fs::read_to_string(data_dir.path().join(FILE)).expect("it exists");
        fs::write(data_dir.path().join(FILE), saved.replace("port 2390", "port 2380")).expect("written");
        SavedEndpoints::load(data_dir.path()).expect_err("its checksum does not match");
        fs::write(data_dir.path().join(FILE), "port many\nmember a\nwhat").expect("written");
        assert_eq!(SavedEndpoints::load(data_dir.path()).expect("readable"), SavedEndpoints::default());
    }
}
