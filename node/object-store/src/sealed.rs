//! Encrypted archives: a tar file, compressed with zstd and encrypted with age. They can be opened without Hodei:
//! `age -d -i KEY FILE | zstd -d | tar x`.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader, BufWriter, Read, Write},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Component, Path, PathBuf},
};

use age::{IdentityFile, secrecy::ExposeSecret as _, x25519};
use tar::{Archive, Builder, EntryType, Header};

/// The zstd level. Higher levels take much longer and save little.
const COMPRESSION_LEVEL: i32 = 3;
/// The size limit of a file with keys, in bytes.
const MAX_KEY_FILE: u64 = 1 << 20;

/// Generates a key. Returns the content of its key file, and its public key.
#[expect(deprecated, reason = "the `age` tool in current Linux distributions reads only X25519 keys")]
pub fn new_key() -> (String, String) {
    let key = x25519::Identity::generate();
    let recipient = key.to_public().to_string();
    let text = format!("# public key: {recipient}\n{}\n", key.to_string().expose_secret());
    (text, recipient)
}

/// The public keys to which an archive is encrypted.
pub struct Recipients(Vec<Box<dyn age::Recipient + Send + Sync>>);

impl Recipients {
    /// Parses public keys, such as `age1…`.
    ///
    /// # Errors
    /// A key is invalid, or the keys cannot be combined.
    pub fn parse(texts: &[String]) -> Result<Self, String> {
        let recipients = Self(texts.iter().map(|text| parse_recipient(text.trim())).collect::<Result<_, _>>()?);
        // age rejects some combinations of key types.
        recipients.encryptor().map_err(|error| error.to_string())?;
        Ok(recipients)
    }

    fn encryptor(&self) -> Result<age::Encryptor, age::EncryptError> {
        age::Encryptor::with_recipients(self.0.iter().map(|recipient| recipient.as_ref() as _))
    }
}

fn parse_recipient(text: &str) -> Result<Box<dyn age::Recipient + Send + Sync>, String> {
    if text.starts_with("AGE-SECRET-KEY") {
        return Err("expected a public key (age1…), not the secret one".to_owned());
    }
    if text.starts_with("age1pq") {
        let recipient = text.parse::<age::pq::Recipient>().map_err(|reason| format!("{text:.20}…: {reason}"))?;
        return Ok(Box::new(recipient));
    }

    #[expect(deprecated, reason = "see `new_key`")]
    let recipient = text.parse::<x25519::Recipient>();
    let invalid = |reason| format!("{text:?}: expected age1…, as `hodei-node backup keygen` prints it: {reason}");
    Ok(Box::new(recipient.map_err(invalid)?))
}

/// Writes an encrypted archive. All methods are blocking.
pub struct SealedWriter(Builder<zstd::Encoder<'static, age::stream::StreamWriter<BufWriter<File>>>>);

impl SealedWriter {
    /// Creates an archive that only its owner may read.
    pub fn create(path: &Path, recipients: &Recipients) -> io::Result<Self> {
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        let encryptor = recipients.encryptor().map_err(io::Error::other)?;
        let encrypted = encryptor.wrap_output(BufWriter::with_capacity(1 << 20, file))?;
        Ok(Self(Builder::new(zstd::Encoder::new(encrypted, COMPRESSION_LEVEL)?)))
    }

    /// Adds a small file.
    pub fn add(&mut self, name: &str, content: &[u8]) -> io::Result<()> {
        self.append(name, content.len() as u64, content)
    }

    /// Adds a file from the disk.
    pub fn add_file(&mut self, name: &str, file: &Path) -> io::Result<()> {
        let file = File::open(file)?;
        let len = file.metadata()?.len();
        self.append(name, len, BufReader::with_capacity(1 << 20, file))
    }

    fn append(&mut self, name: &str, len: u64, content: impl Read) -> io::Result<()> {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Regular);
        header.set_size(len);
        header.set_mode(0o600);
        self.0.append_data(&mut header, name, content)
    }

    /// Finishes the archive. It is not synced, because it only waits to be uploaded.
    pub fn finish(self) -> io::Result<()> {
        let buffer = self.0.into_inner()?.finish()?.finish()?;
        buffer.into_inner().map(drop).map_err(io::IntoInnerError::into_error)
    }
}

/// Decrypts the file at `path` with the key file `key`.
fn decrypt(path: &Path, key: &Path) -> io::Result<age::stream::StreamReader<BufReader<File>>> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidInput, reason);

    // Keys are often pasted, so tolerate a BOM and surrounding whitespace.
    let trimmed =
        |text: String| text.trim_start_matches('\u{feff}').lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let text = File::open(key).and_then(|file| io::read_to_string(file.take(MAX_KEY_FILE)));
    let keys = text.map(trimmed).and_then(|text| IdentityFile::from_buffer(text.as_bytes()));
    let keys = keys.and_then(|keys| keys.into_identities().map_err(io::Error::other));
    let keys = keys.map_err(|error| invalid(format!("{}: {error}", key.display())))?;
    if keys.is_empty() {
        return Err(invalid(format!("{} holds no key (AGE-SECRET-KEY-…)", key.display())));
    }

    let file = BufReader::with_capacity(1 << 20, File::open(path)?);
    let decryptor = age::Decryptor::new_buffered(file);
    let plaintext = decryptor.and_then(|decryptor| decryptor.decrypt(keys.iter().map(|key| key.as_ref() as _)));
    plaintext.map_err(|error| match error {
        age::DecryptError::NoMatchingKeys => invalid(format!("{} is not a key for this backup", key.display())),
        error => damaged(&error),
    })
}

/// Decrypts an archive with the key file `key`, and extracts it durably below `into`. Files below `pki/` are keys: they
/// are returned by name, and never reach the disk. Blocking.
///
/// # Errors
/// The key does not match, or the archive is damaged.
pub fn open(path: &Path, key: &Path, into: &Path) -> io::Result<BTreeMap<PathBuf, String>> {
    let mut content = zstd::Decoder::new(decrypt(path, key)?).map_err(|error| damaged(&error))?;

    let mut archive = Archive::new(&mut content);
    let mut in_memory = BTreeMap::new();
    for entry in archive.entries().map_err(|error| damaged(&error))? {
        let mut entry = entry.map_err(|error| damaged(&error))?;
        let name = entry.path()?.into_owned();
        // Accept only regular files whose paths cannot lead out of `into`.
        if entry.header().entry_type() != EntryType::Regular
            || !name.components().all(|part| matches!(part, Component::Normal(_)))
        {
            return Err(damaged(&format!("unexpected entry {}", name.display())));
        }

        if name.starts_with("pki") {
            in_memory.insert(name, io::read_to_string(entry.take(MAX_KEY_FILE)).map_err(|error| damaged(&error))?);
            continue;
        }

        let path = into.join(name);
        if let Some(directory) = path.parent() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        }
        let mut output = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        copy(&mut entry, &mut output)?;
    }

    // Read to the end of the stream, because age detects a truncated file only there.
    copy(&mut content, &mut io::sink())?;
    nix::unistd::syncfs(File::open(into)?)?;
    Ok(in_memory)
}

/// Like `io::copy`, but reports read errors as damage to the archive.
fn copy(from: &mut impl Read, to: &mut impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 1 << 18];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return to.flush(),
            Ok(read) => to.write_all(&buffer[..read])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(damaged(&error)),
        }
    }
}

fn damaged(reason: &dyn std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("damaged: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sealed_opens_with_its_key_alone_and_whole() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let ((key, recipient), (other, _)) = (new_key(), new_key());
        fs::write(at("key"), format!(" \r\n{}", key.replace('\n', " \r\n"))).unwrap();
        fs::write(at("other"), other).unwrap();
        fs::write(at("large"), vec![7; 300_000]).unwrap();
        let mut sealing = SealedWriter::create(&at("sealed"), &Recipients::parse(&[recipient]).unwrap()).unwrap();
        sealing.add("about.toml", b"x = 1").unwrap();
        sealing.add("pki/ca.key", b"secret").unwrap();
        sealing.add_file("payloads/large", &at("large")).unwrap();
        sealing.finish().unwrap();
        let keys = open(&at("sealed"), &at("key"), &at("back")).unwrap();
        assert_eq!((keys[Path::new("pki/ca.key")].as_str(), at("back/pki").exists()), ("secret", false));
        assert_eq!(fs::read(at("back/about.toml")).unwrap(), b"x = 1");
        assert_eq!(fs::read(at("back/payloads/large")).unwrap(), fs::read(at("large")).unwrap());
        let refused = |path: &str, key: &str| {
            let into = tempfile::tempdir().unwrap();
            open(&at(path), &at(key), into.path()).unwrap_err()
        };
        assert!(refused("sealed", "other").to_string().contains("is not a key for this backup"));
        assert!(refused("sealed", "large").kind() == io::ErrorKind::InvalidInput);
        let whole = fs::read(at("sealed")).unwrap();
        for (at_byte, cut) in (0..whole.len()).step_by(whole.len() / 40).flat_map(|at| [(at, false), (at, true)]) {
            let mut content = whole.clone();
            if cut {
                content.truncate(at_byte);
            } else {
                content[at_byte] ^= 1;
            }
            fs::write(at("damaged"), content).unwrap();
            // If the part for the key is damaged, it looks like that for another key.
            refused("damaged", "key");
        }
    }

    #[test]
    fn a_wrong_recipient_is_named() {
        let reason = |text: &str| Recipients::parse(&[text.to_owned()]).map(drop).unwrap_err();
        assert!(reason("age1x").contains("\"age1x\""));
        assert!(reason(new_key().0.lines().last().unwrap()).contains("not the secret one"));
        assert!(Recipients::parse(&[]).is_err());
    }
}
