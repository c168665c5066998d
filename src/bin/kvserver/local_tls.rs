//! The certificates of `kvserver local --tls`: a throwaway CA, one certificate for all nodes, and one for
//! the client `root`. The key of the CA is not stored.

use std::path::{Path, PathBuf};
use std::{fs, io};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv_client::tls::{Authority, ClientTls, Files, Subject};

use distribkv_base::input::text::shell_word;

const CA_NAME: &str = "distribKV local CA";
const VALID_DAYS: i64 = 365;

/// The directory of the certificates.
pub struct LocalTls {
    pub dir: PathBuf,
}

impl LocalTls {
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self { dir: data_dir.join("tls") }
    }

    /// The files of `node` or `client`.
    pub fn files(&self, name: &str) -> Files {
        let file = |name: &str, extension| Some(self.dir.join(name).with_extension(extension));
        Files { cert: file(name, "crt"), key: file(name, "key"), ca: file("ca", "crt") }
    }

    /// Creates the files, unless an earlier start has left valid ones.
    pub fn create(&self) -> io::Result<()> {
        if ["node", "client"].into_iter().all(|name| ClientTls::load(self.files(name)).is_ok()) {
            return Ok(());
        }
        if let Some(foreign) = ["ca", "node", "client"]
            .into_iter()
            .filter_map(|it| self.files(it).cert)
            .find(|it| is_foreign(it))
        {
            let text = format!(
                "{} is not from `kvserver local`: move it away, or use another --data-dir",
                foreign.display()
            );
            return Err(io::Error::other(text));
        }
        let ca = Authority::new(CA_NAME)?;
        let hosts = &["localhost", "127.0.0.1", "::1"];
        ca.issue(Subject { name: Subject::NODE, hosts, days: VALID_DAYS })?.write(&self.dir, "node")?;
        ca.issue(Subject { name: "root", hosts: &[], days: VALID_DAYS })?.write(&self.dir, "client")?;
        fs::write(self.dir.join("ca.crt"), ca.pem())
    }

    /// The flags for kvctl, loadgen, etcdctl and curl, each followed by a space.
    pub fn client_flags(&self) -> String {
        [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")]
            .map(|(flag, file)| format!("--{flag} {} ", shell_word(&self.dir.join(file).to_string_lossy())))
            .concat()
    }
}

/// Whether a file has other content than a certificate of a throwaway CA. An interrupted write leaves none.
fn is_foreign(file: &Path) -> bool {
    let Ok(bytes) = fs::read(file) else { return false };
    let text = String::from_utf8_lossy(&bytes);
    let encoded: String = text.lines().filter(|line| !line.starts_with('-')).collect();
    let names_ca = |der: Vec<u8>| der.windows(CA_NAME.len()).any(|name| name == CA_NAME.as_bytes());
    !bytes.is_empty() && !BASE64_STANDARD.decode(encoded).is_ok_and(names_ca)
}
