//! Detects changes in the files that are read only once per configuration, such as secrets in
//! `${file:…}` and Kafka's certificates.
//!
//! A secret store or Kubernetes can replace them without notice. The relay therefore keeps a hash
//! of each file, checks it periodically, and reloads when it differs. A file that is read again for
//! every connection, such as the database password, needs no reload and is not watched.

use std::hash::BuildHasher;
use std::path::{Path, PathBuf};

use super::text;

/// A watched file, with a hash of the content that it had when the configuration was loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchedFile {
    path: PathBuf,
    digest: u64,
}

impl WatchedFile {
    pub(super) fn new(path: PathBuf, content: &[u8]) -> Self {
        // A text file is hashed as decoded text, so that `content` may be either that or its bytes.
        let decoded = text::decode(content);
        let content = decoded.as_ref().map_or(content, String::as_bytes);
        let digest = foldhash::quality::FixedState::default().hash_one(content);
        Self { path, digest }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the file's content has changed. An unreadable file counts as unchanged: either it is
    /// being replaced, or the code that needs it will report the error.
    pub fn has_changed(&self) -> bool {
        let Ok(content) = std::fs::read(&self.path) else { return false };
        let current = Self::new(self.path.clone(), &content);
        current != *self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    #[test]
    fn only_files_that_are_read_once_are_watched_for_changes() {
        let folder = tempfile::tempdir().unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        write("password", "read again by each connection");
        // The byte order mark is not a part of the token, and must not count as a change.
        write("token", "\u{feff}old\n");
        write("ca.pem", "ca");
        // Like the database password, RabbitMQ's certificates are read again by each connection.
        write("other.pem", "ca");
        let text = format!(
            "
source: {{postgres: {{url: x, slot: s, password: '${{file:password}}'}}}}
http: {{token: '${{file:token}}'}}
sinks:
  tasks: {{rabbitmq: {{url: 'amqps://r', tls: {{ca_file: other.pem}}}}}}
  events: {{kafka: {{brokers: k:1, properties: {{ssl.ca.location: '{}/ca.pem'}}}}}}
routes: [{{sink: tasks}}]
",
            folder.path().display()
        );
        let file = folder.path().join("relay.yaml");
        let config = Config::parse(&text, Some(file), &|_| None).unwrap();

        let file_name = |file: &WatchedFile| file.path().file_name().unwrap().to_owned();
        let watched: Vec<_> = config.watched_files.iter().map(file_name).collect();
        assert_eq!(watched, ["token", "ca.pem"]);
        assert!(!config.watched_files.iter().any(WatchedFile::has_changed));

        write("token", "new\n");
        assert!(config.watched_files[0].has_changed() && !config.watched_files[1].has_changed());

        // A missing file does not count as changed.
        std::fs::remove_file(folder.path().join("token")).unwrap();
        assert!(!config.watched_files[0].has_changed());
    }
}
