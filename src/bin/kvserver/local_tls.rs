//! The certificates of `kvserver local --tls`: a throwaway CA, one certificate for all nodes, and one for
//! the client `root`. The key of the CA is not stored.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use distribkv_client::tls::{Authority, ClientTls, Files, Subject};

use distribkv_base::input::text::shell_word;

const VALID_DAYS: i64 = 365;

/// The directory of the certificates.
pub struct LocalTls {
    pub dir: PathBuf,
}

impl LocalTls {
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self { dir: data_dir.join("tls") }
    }

    /// Creates the files, unless an earlier start has left valid ones.
    pub fn create(&self) -> io::Result<()> {
        let file = |name: &str, extension| Some(self.dir.join(name).with_extension(extension));
        let files = |name| Files { cert: file(name, "crt"), key: file(name, "key"), ca: file("ca", "crt") };
        if ["node", "client"].into_iter().all(|name| ClientTls::load(files(name)).is_ok()) {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        let ca = Authority::new("distribKV local CA")?;
        let hosts = &["localhost", "127.0.0.1", "::1"];
        ca.issue(Subject { name: "node", hosts, days: VALID_DAYS })?.write(&self.dir, "node")?;
        ca.issue(Subject { name: "root", hosts: &[], days: VALID_DAYS })?.write(&self.dir, "client")?;
        fs::write(self.dir.join("ca.crt"), ca.pem())
    }

    /// Adds the flags for mutual TLS with clients and peers to the command of a node.
    pub fn add_node_flags(&self, command: &mut Command) {
        for prefix in ["--", "--peer-"] {
            for (flag, file) in [("cert", "node.crt"), ("key", "node.key"), ("trusted-ca", "ca.crt")] {
                command.arg(format!("{prefix}{flag}-file")).arg(self.dir.join(file));
            }
            command.arg(format!("{prefix}client-cert-auth"));
        }
        command.args(["--peer-cert-allowed-cn", "node"]);
    }

    /// The flags for kvctl, loadgen, etcdctl and curl, each followed by a space.
    pub fn client_flags(&self) -> String {
        [("cacert", "ca.crt"), ("cert", "client.crt"), ("key", "client.key")]
            .map(|(flag, file)| format!("--{flag} {} ", shell_word(&self.dir.join(file).to_string_lossy())))
            .concat()
    }
}
