//! Optional encryption. Each backup or object is one standard age file, so `age --decrypt` reads it too.
//!
//! No error contains any part of a key file.

use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Identity, Recipient, pq, x25519};

use crate::error::{ArchiveError, Damage};
use crate::key_file::read_keys;

pub const KEY_VARIABLE: &str = "DISTRIBKV_ENCRYPTION_KEY_FILE";
const MAGIC: &[u8] = b"age-encryption.org/";
const KEYS_MAX: usize = 32;
/// The library parses a header again after each of its lines. These limits suffice for `KEYS_MAX` keys.
const HEADER_BYTES_MAX: u64 = 64 << 10;
const HEADER_LINES_MAX: usize = 1000;
const CHUNK_BYTES: usize = 64 << 10;

#[derive(clap::Args, Clone, Debug, Default)]
pub struct KeyArgs {
    /// The file of `age-keygen` that encrypts and decrypts backups and archives. A file of public keys
    /// suffices to write a backup [env: DISTRIBKV_ENCRYPTION_KEY_FILE]
    #[arg(long, value_name = "FILE")]
    pub encryption_key_file: Option<PathBuf>,
}

impl KeyArgs {
    /// Reads the file that the flag or the variable names.
    pub fn load(&self) -> Result<Option<Key>, ArchiveError> {
        let variable = std::env::var_os(KEY_VARIABLE).filter(|it| !it.is_empty()).map(PathBuf::from);
        self.encryption_key_file.as_deref().or(variable.as_deref()).map(Key::read).transpose()
    }
}

/// The keys of one file. Data is encrypted for all of them.
#[derive(Clone)]
pub struct Key(Arc<Keys>);

#[derive(Default)]
struct Keys {
    secret: Vec<Box<dyn Identity + Send + Sync>>,
    public: Vec<Box<dyn Recipient + Send + Sync>>,
}

impl Key {
    pub fn read(path: &Path) -> Result<Self, ArchiveError> {
        if path.to_string_lossy().contains("AGE-SECRET-KEY-") {
            return Err(ArchiveError::Settings(format!(
                "--encryption-key-file and {KEY_VARIABLE} take the name of a file, not the key itself"
            )));
        }
        read_keys(path).and_then(|text| Self::parse(&text)).map_err(|cause| {
            ArchiveError::Settings(format!("cannot use the encryption key file {}: {cause}", path.display()))
        })
    }

    /// Parses the content of a key file: one secret or public key on each line, and comments.
    #[expect(deprecated, reason = "`age-keygen` creates X25519 keys by default")]
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut keys = Keys::default();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if let Ok(secret) = line.parse::<x25519::Identity>() {
                keys.public.push(Box::new(secret.to_public()));
                keys.secret.push(Box::new(secret));
            } else if let Ok(secret) = line.parse::<pq::Identity>() {
                keys.public.push(Box::new(secret.to_public()));
                keys.secret.push(Box::new(secret));
            } else if let Ok(public) = line.parse::<x25519::Recipient>() {
                keys.public.push(Box::new(public));
            } else if let Ok(public) = line.parse::<pq::Recipient>() {
                keys.public.push(Box::new(public));
            } else {
                return Err(format!("line {number} is no age key; `age-keygen -o FILE` creates one"));
            }
            if keys.public.len() > KEYS_MAX {
                return Err(format!("it has more than {KEYS_MAX} keys"));
            }
        }
        let key = Self(Arc::new(keys));
        match key.start() {
            Ok(_) => Ok(key),
            Err(age::EncryptError::MissingRecipients) => {
                Err("it has no key; `age-keygen -o FILE` creates one".into())
            }
            Err(age::EncryptError::IncompatibleRecipients { .. }) => {
                Err("it mixes post-quantum keys with others".into())
            }
            Err(_) => Err("it has an invalid public key".into()),
        }
    }

    /// False if the file has only public keys.
    #[must_use]
    pub fn can_decrypt(&self) -> bool {
        !self.0.secret.is_empty()
    }

    fn start(&self) -> Result<age::Encryptor, age::EncryptError> {
        age::Encryptor::with_recipients(self.0.public.iter().map(|it| &**it as &dyn Recipient))
    }
}

/// Encrypts a stream piece by piece. Without a key, the output equals the input.
pub struct Encryptor {
    writer: Option<StreamWriter<Output>>,
    output: Output,
}

impl Encryptor {
    #[must_use]
    pub fn new(key: Option<&Key>) -> Self {
        let output = Output::default();
        let writer = key.map(|key| {
            let started = key.start().expect("`Key::parse` has tried these keys");
            started.wrap_output(output.clone()).expect("it writes to memory")
        });
        Self { writer, output }
    }

    /// The longest output for an input of this length. Each chunk gets a tag of 16 bytes.
    pub(crate) fn output_max(input: u64) -> u64 {
        input.saturating_add(input / CHUNK_BYTES as u64 * 16 + HEADER_BYTES_MAX)
    }

    /// Returns the next bytes of the output.
    pub fn update<'a>(&mut self, bytes: &'a [u8]) -> std::borrow::Cow<'a, [u8]> {
        let Some(writer) = &mut self.writer else { return bytes.into() };
        writer.write_all(bytes).expect("it writes to memory");
        self.output.take().into()
    }

    /// Returns the last bytes of the output.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        if let Some(writer) = self.writer {
            writer.finish().expect("it writes to memory");
        }
        self.output.take()
    }
}

/// Shared, because a `StreamWriter` gives no access to its output before its end.
#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl Output {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether a file that starts with these bytes is encrypted. It needs the first 19.
#[must_use]
pub fn is_encrypted(start: &[u8]) -> bool {
    start.starts_with(MAGIC)
}

/// Decrypts an age file in bounded memory. `name` is its name in errors.
///
/// # Errors
/// `Settings` for a missing or wrong key, before anything is written. `Object` for damage, `Store` for a
/// failed read, and `Spool` for a failed write.
pub fn decrypt(
    name: &str,
    key: Option<&Key>,
    mut from: impl Read,
    mut to: impl Write,
) -> Result<(), ArchiveError> {
    let refused = |cause: &str| ArchiveError::MissingKey(format!("{name} is encrypted{cause}"));
    let damaged = |cause| ArchiveError::Object { object: name.into(), damage: Damage::Invalid(cause) };
    let bad_header = || damaged("the header of its encryption is invalid");
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            damaged("its encrypted content is altered or truncated")
        }
        _ => ArchiveError::Store(format!("cannot read {name}: {error}")),
    };
    let key = key.ok_or_else(|| refused(&format!(": set --encryption-key-file or {KEY_VARIABLE}")))?;
    if !key.can_decrypt() {
        return Err(refused(", and the encryption key file has only public keys: it needs the secret key"));
    }
    let mut start = Vec::new();
    from.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut start).map_err(unreadable)?;
    let mut lines = start.split_inclusive(|it| *it == b'\n').take(HEADER_LINES_MAX);
    if !lines.any(|line| line.starts_with(b"--- ") && line.ends_with(b"\n")) {
        return Err(bad_header());
    }
    let mut plain = Decryptor::new_buffered(BufReader::new(start.as_slice().chain(from)))
        .and_then(|file| file.decrypt(key.0.secret.iter().map(|it| &**it as &dyn Identity)))
        .map_err(|error| match error {
            DecryptError::NoMatchingKeys => {
                refused(" with another key than those in the encryption key file")
            }
            DecryptError::Io(error) => unreadable(error),
            _ => bad_header(),
        })?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match plain.read(&mut chunk).map_err(unreadable)? {
            0 => return to.flush().map_err(ArchiveError::Spool),
            length => to.write_all(&chunk[..length]).map_err(ArchiveError::Spool)?,
        }
    }
}
