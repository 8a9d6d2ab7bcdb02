//! Small files of one directory. They are written durably and end with a checksum ([`seal`]), so that a damaged file is
//! detected and rejected. Errors name the directory.

use std::{
    io,
    path::{Path, PathBuf},
};

use hodei_common::{durable, pem, seal};
use serde::{Serialize, de::DeserializeOwned};

use crate::failure::Failure;

#[derive(Clone, Debug)]
pub struct Files {
    /// What the directory is called in errors, for example `data directory`.
    description: &'static str,
    path: PathBuf,
}

impl Files {
    /// Gives access to the files below `path`. Error messages refer to the directory as `description`.
    pub fn new(description: &'static str, path: &Path) -> Self {
        Self { description, path: path.to_owned() }
    }

    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path.join(name)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The error for a directory that cannot be written.
    #[must_use]
    pub fn not_writable(&self, error: &io::Error) -> Failure {
        Failure::bad_input(format!("the {} {} is not writable: {error}", self.description, self.path.display()))
    }

    /// Writes one file durably and with its checksum. Creates the file's directory if it is missing.
    pub fn write(&self, name: &str, bytes: &[u8], mode: u32) -> Result<(), Failure> {
        let path = self.join(name);
        let created = path.parent().map_or(Ok(Vec::new()), durable::create_directory);
        created.and_then(|_| seal::write(&path, bytes, mode)).map_err(|error| self.not_writable(&error))
    }

    /// Reads one text file; `None` if it does not exist.
    ///
    /// # Errors
    /// The file is unreadable or corrupt.
    pub fn read(&self, name: &str) -> Result<Option<String>, Failure> {
        self.text(name, seal::read)
    }

    /// Reads one file with keys or certificates, written by this program or by others; `None` if it does not exist.
    ///
    /// # Errors
    /// The file is unreadable or incomplete.
    pub fn read_pem(&self, name: &str) -> Result<Option<String>, Failure> {
        self.text(name, pem::read)
    }

    fn text(&self, name: &str, read: fn(&Path) -> io::Result<Option<Vec<u8>>>) -> Result<Option<String>, Failure> {
        let path = self.join(name);
        let bytes = read(&path).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => Failure::other(error.to_string()),
            _ => Failure::other(format!("cannot read {}: {error}", path.display())),
        })?;
        let text = bytes.map(String::from_utf8).transpose();
        text.map_err(|_| Failure::other(seal::damaged(&path, "it is not text").to_string()))
    }

    /// Reads one TOML file; `None` if it does not exist.
    pub fn read_toml<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Failure> {
        let Some(text) = self.read(name)? else { return Ok(None) };
        toml::from_str(&text)
            .map(Some)
            .map_err(|error| Failure::other(format!("{} is damaged: {}", self.join(name).display(), error.message())))
    }

    /// Writes one TOML file durably.
    pub fn write_toml<T: Serialize>(&self, name: &str, value: &T) -> Result<(), Failure> {
        let text = toml::to_string(value).map_err(|error| Failure::other(format!("{name}: {error}")))?;
        self.write(name, text.as_bytes(), durable::PUBLIC)
    }
}
