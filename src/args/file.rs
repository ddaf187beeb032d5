//! Config files: braid's own in TOML, and etcd's in YAML or JSON.
//!
//! | | TOML | etcd's |
//! |---|---|---|
//! | Keys | names of flags | names of flags; those for TLS in sections |
//! | Unknown key | rejected | ignored with a warning in the log; etcd ignores it, too |
//! | `ETCD_` variables | override the file | ignored, as in etcd |
//! | Flags and `BRAID_` variables | override the file | override the file |
//!
//! Valid TOML is read as TOML, whatever the file's name. For other files the extension decides, or else the first line.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use thiserror::Error;

use super::etcd::SettingRemark;
use super::layers::{Defaults, find_flag, names};

mod text;
mod toml;
mod yaml;

/// Largest config file in bytes: a wrong path may name a disk.
const BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Error)]
pub enum FileError {
    #[error("cannot read the config file {path}: {source}", path = path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} is larger than 1 MiB, so it is not a config file; correct --config-file", path = .0.display())]
    Large(PathBuf),
    /// It is not text.
    #[error("{path}: line {line} is not UTF-8 text", path = path.display())]
    Text { path: PathBuf, line: usize },
    #[error("{path}: line {line} is not {format}: {what}", path = path.display())]
    Syntax { path: PathBuf, format: &'static str, line: usize, what: String },
    /// A key is not a flag of the role.
    #[error("{path}: `braid {role}` has no setting {key:?}{hint}", path = path.display())]
    UnknownKey { path: PathBuf, role: String, key: String, hint: String },
    /// A value has a type that no flag accepts.
    #[error("{path}: {key} must be a string, an integer, true or false, or a list of those", path = path.display())]
    Shape { path: PathBuf, key: String },
}

#[derive(Debug, PartialEq, Eq)]
struct Fault {
    line: usize,
    what: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Setting {
    /// The key as written in the file, with its section, if any.
    key: String,
    flag: String,
    /// One string for each element of a list. `None`: a type that no flag accepts.
    texts: Option<Vec<String>>,
}

pub struct ConfigFile {
    path: PathBuf,
    /// It is in etcd's format, and means what it means to etcd.
    pub is_etcds: bool,
    settings: Vec<Setting>,
}

impl ConfigFile {
    pub fn read(path: &Path) -> Result<Self, FileError> {
        let mut bytes = Vec::new();
        let read = fs::File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
        read.map_err(|source| FileError::Read { path: path.to_owned(), source })?;
        if bytes.len() as u64 > BYTES_MAX {
            return Err(FileError::Large(path.to_owned()));
        }
        let text = text::decode(&bytes).map_err(|line| FileError::Text { path: path.to_owned(), line })?;
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, FileError> {
        let as_toml = toml::read(text);
        let is_etcds = as_toml.is_err() && looks_like_etcds(path, text);
        let (format, read) = if is_etcds { ("YAML", yaml::read(text)) } else { ("TOML", as_toml) };
        let settings =
            read.map_err(|Fault { line, what }| FileError::Syntax { path: path.to_owned(), format, line, what })?;
        Ok(Self { path: path.to_owned(), is_etcds, settings })
    }

    /// The values for flags of `role`, and log messages about unknown keys.
    pub fn defaults(&self, role: &Command) -> Result<(Defaults, Vec<SettingRemark>), FileError> {
        let (mut defaults, mut remarks) = (Vec::with_capacity(self.settings.len()), Vec::new());
        for Setting { key, flag, texts } in &self.settings {
            let Some(arg) = find_flag(role, flag).filter(|_| flag != "config-file") else {
                let unknown = FileError::UnknownKey {
                    path: self.path.clone(),
                    role: role.get_name().to_owned(),
                    key: key.clone(),
                    hint: hint(flag, role),
                };
                match self.is_etcds {
                    true => remarks.push(SettingRemark::warning(format!("ignoring a key in {unknown}"))),
                    false => return Err(unknown),
                }
                continue;
            };
            let shape = || FileError::Shape { path: self.path.clone(), key: key.clone() };
            let texts = texts.as_ref().ok_or_else(shape)?;
            if texts.iter().any(|text| !text.is_empty()) {
                defaults.push((arg.get_id().to_string(), texts.iter().map(OsString::from).collect()));
            }
        }
        Ok((defaults, remarks))
    }

    /// Lists the settings that flags override. In etcd, flags do not override the file.
    pub fn overridden(&self, role: &Command, matches: &ArgMatches) -> Option<SettingRemark> {
        let is_given = |setting: &&Setting| {
            let source = find_flag(role, &setting.flag).and_then(|arg| matches.value_source(arg.get_id().as_str()));
            matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable))
        };
        let keys: Vec<&str> = self.settings.iter().filter(is_given).map(|setting| setting.key.as_str()).collect();
        let path = self.path.display();
        (self.is_etcds && !keys.is_empty()).then(|| {
            SettingRemark::warning(format!(
                "flags and BRAID_ variables override {path}, unlike in etcd: {}",
                keys.join(", ")
            ))
        })
    }
}

/// Whether a file that is not TOML is probably meant for etcd.
fn looks_like_etcds(path: &Path, text: &str) -> bool {
    match path.extension().and_then(|extension| extension.to_str()).map(str::to_ascii_lowercase).as_deref() {
        Some("toml") => return false,
        Some("yml" | "yaml" | "json") => return true,
        _ => {}
    }
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| match (line.find(':'), line.find('=')) {
        (Some(colon), Some(equals)) => colon < equals,
        (colon, _) => colon.is_some() || line.starts_with(['{', '-']),
    })
}

/// A hint for an unknown key: the setting that is probably meant.
fn hint(key: &str, role: &Command) -> String {
    if key == "config-file" {
        return ": a config file cannot include another config file".to_owned();
    }
    let known = role.get_arguments().flat_map(names);
    let nearest =
        known.map(|flag| (strsim::jaro_winkler(flag, &key.replace('_', "-")), flag)).max_by(|a, b| a.0.total_cmp(&b.0));
    nearest.map(|(_, flag)| format!("; did you mean {flag:?}?")).unwrap_or_default()
}
