//! The errors from opening a data directory. Each message includes a remedy.

use std::io;
use std::path::PathBuf;

/// The remedy that all errors about damage share.
const REJOIN: &str = "Nothing was changed. If the other nodes are healthy, replace this one: empty its data directory, \
                      start it and run `wharf cluster replace`. Otherwise keep a copy of the directory, and restore from a backup \
                      or see what `wharf cluster recover --dry-run` can salvage";

/// The text of an [`Error`] without its remedy, for damage that did not prevent a start.
pub fn without_advice(message: &str) -> String {
    message.trim_end_matches(REJOIN).trim_end_matches(". ").to_owned()
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{} is damaged at offset {offset}: {what}. {REJOIN}", file.display())]
    Damaged { file: PathBuf, offset: u64, what: String },
    #[error("{} has format version {found}, but this binary supports up to {known}: upgrade this node", file.display())]
    NewerFormat { file: PathBuf, found: u32, known: u32 },
    /// The directory has an identity, but its log is missing.
    #[error(
        "{} has an identity but no log: this node has lost writes that it acknowledged, so it must not vote under its old \
         identity. {REJOIN}",
        dir.display()
    )]
    NoLog { dir: PathBuf },
    /// The directory has a log or a snapshot, but its identity is missing.
    #[error(
        "{} has a log or a snapshot but no identity: restore the identity file, or empty the directory to start as a new node",
        dir.display()
    )]
    NoIdentity { dir: PathBuf },
    /// The directory belongs to another node or cluster.
    #[error("{} belongs to {found}, but the configuration says {wanted}: check the data directory and the node id", dir.display())]
    OtherNode { dir: PathBuf, found: String, wanted: String },
    #[error("{} is in use by another process: stop it first", dir.display())]
    InUse { dir: PathBuf },
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error,
            other => io::Error::new(io::ErrorKind::InvalidData, other.to_string()),
        }
    }
}
