//! Opens the destination of `create` and `follow`, and catches the mistakes with which backups would end up where nobody can use them.
//!
//! A destination that exists is accepted under any name, because its backups can only be found under that name.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Result, bail};
use braid_proto::user_input::likely_mistake;

use super::destination::{Destination, S3};
use super::warn;

pub async fn open_for_writing(dest: &str) -> Result<Destination> {
    if let Some(why) = mistake_in(dest)
        && !exists(dest).await?
    {
        let remedy = if dest.starts_with(S3) { "" } else { ", or create the directory if that is its name" };
        bail!("the destination {dest:?} {why}: correct it{remedy}");
    }
    let destination = Destination::open(dest, true)?;
    if !dest.starts_with(S3) && rustix::process::geteuid().is_root() {
        let owner = std::fs::metadata(dest)?.uid();
        if owner != 0 {
            warn(format_args!(
                "{dest} belongs to the user {owner}, who cannot read or continue backups that root writes there: run \
                 all backup commands as that user, and give it the existing files with chown -R"
            ));
        }
    }
    Ok(destination)
}

async fn exists(dest: &str) -> Result<bool> {
    match dest.starts_with(S3) {
        true => Ok(!Destination::open(dest, false)?.find().await?.names().is_empty()),
        false => Ok(Path::new(dest).is_dir()),
    }
}

/// Why `dest` looks like a mistake, as the end of a sentence that starts with it.
fn mistake_in(dest: &str) -> Option<&'static str> {
    let first = dest.split('/').next().unwrap_or_default();
    if dest.contains(" #") || dest.contains("\t#") {
        Some("contains a comment, which an environment file allows only on a line of its own")
    } else if first.contains(':') && !dest.starts_with(S3) {
        Some("is neither a local directory nor s3://bucket/prefix")
    } else {
        likely_mistake(dest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_remote_paths_and_unexpanded_names_are_mistakes() {
        let wrong = ["braid  # on the file server", "s3://b/braid # daily", "s3:/b/braid", "host:/backup", "~/braid"];
        for dest in wrong {
            assert!(mistake_in(dest).is_some(), "{dest}");
        }
        for dest in ["/backup/braid", "braid", "s3://bucket/a:b", "/backup/10:30", "./host:", "/My Disk/no#1"] {
            assert_eq!(mistake_in(dest), None, "{dest}");
        }
    }

    #[tokio::test]
    async fn mistaken_directory_is_used_only_if_it_exists() {
        let parent = tempfile::tempdir().expect("a directory");
        let dest = parent.path().join("braid # comment").display().to_string();
        assert!(open_for_writing(&dest).await.is_err() && !Path::new(&dest).exists());
        std::fs::create_dir(&dest).expect("there is room");
        open_for_writing(&dest).await.expect("it may have backups");
    }
}
