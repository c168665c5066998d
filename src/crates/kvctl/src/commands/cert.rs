//! `kvctl cert`: a CA and its certificates in a directory.
//!
//! Invariants:
//! - The CA is never replaced, and another key only with `--renew`.
//! - Every refusal precedes the first write of a file.
//! - The directory has one writer, which holds its lock.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use distribkv_archive::time::Time;
use distribkv_base::input::path;
use distribkv_client::tls::{Authority, Subject, dropped_host};
use serde_json::json;

use crate::shared::failure::Failure;
use crate::shared::print::Format;

/// The name of the CA's files.
const CA: &str = "ca";
/// The limit of X.509 for a common name.
const NAME_BYTES_MAX: usize = 64;

const AFTER_HELP: &str = "\
Files in DIR:
  ca.crt, ca.key                   the CA. Its key is needed only here
  HOST/{ca.crt,node.crt,node.key}  all files of the node with this first host
  NAME.crt, NAME.key               the files of a client, which also needs ca.crt

Examples:
  kvctl cert create --dir certs --node kv1.example --node kv2.example,10.0.0.2 --client root
  kvctl cert create --dir certs --client app
  kvctl cert create --dir certs --node kv1.example --renew";

/// Creates TLS certificates for nodes and clients. It needs no cluster
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Creates certificates, and a CA unless the directory has one
    #[command(after_help = AFTER_HELP)]
    Create(CreateArgs),
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("holders").args(["nodes", "clients"]).required(true).multiple(true))]
pub struct CreateArgs {
    /// The directory of the CA and of all certificates
    #[arg(long, value_name = "DIR", value_parser = path::parser())]
    dir: PathBuf,
    /// The names and IP addresses of one node: its host in --peers, and any others that clients use. Repeat
    /// the flag for each node
    #[arg(long = "node", value_name = "HOST,...", value_parser = Holder::node)]
    nodes: Vec<Holder>,
    /// The name of one client. With access control, it acts as the user of this name. Repeat the flag for
    /// each client
    #[arg(long = "client", value_name = "NAME", value_parser = Holder::client)]
    clients: Vec<Holder>,
    /// Days until the certificates expire. A new CA lasts ten years
    #[arg(long, value_name = "N", default_value_t = 365)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=3650))]
    days: u16,
    /// Replaces the certificates and keys of these nodes and clients, but never the CA. The earlier
    /// certificates stay valid
    #[arg(long)]
    renew: bool,
}

#[derive(Clone, Debug)]
struct Holder {
    /// The common name, which also names the files.
    name: String,
    /// Empty for a client.
    hosts: Vec<String>,
}

impl Holder {
    fn node(list: &str) -> Result<Self, String> {
        let hosts: Vec<_> = list.split(',').map(|host| host.trim().to_ascii_lowercase()).collect();
        if let Some(host) = hosts.iter().find(|host| !Subject::is_host(host)) {
            return Err(format!("{host:?} is not the name or IP address of a host, without a port"));
        }
        if hosts[0].starts_with('*') {
            return Err("the first host names the node's directory, so it cannot be a wildcard".into());
        }
        Ok(Self { name: Subject::NODE.into(), hosts })
    }

    fn client(name: &str) -> Result<Self, String> {
        // Nodes compare their common names without digits.
        let letters = name.replace(|it: char| it.is_ascii_digit(), "");
        if name.eq_ignore_ascii_case(CA) || letters.eq_ignore_ascii_case(Subject::NODE) {
            return Err("this name is reserved for the CA or the nodes".into());
        }
        let has_bad_start = name.starts_with(['.', '-']) || name.trim() != name;
        let has_bad_character = name.contains(|it: char| it.is_control() || matches!(it, '/' | ','));
        if has_bad_start || has_bad_character || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(format!(
                "a name has 1 to {NAME_BYTES_MAX} bytes, without slashes, commas, control characters or \
                 surrounding spaces, and starts with neither a dot nor a dash"
            ));
        }
        Ok(Self { name: name.into(), hosts: Vec::new() })
    }

    /// The directory of a node. All nodes have the same file names, and so can share their settings.
    fn own_dir(&self, dir: &Path) -> Option<PathBuf> {
        self.hosts.first().map(|host| dir.join(host))
    }

    fn files(&self, dir: &Path) -> [PathBuf; 2] {
        files_of(self.own_dir(dir).as_deref().unwrap_or(dir), &self.name)
    }

    fn write(&self, authority: &Authority, args: &CreateArgs) -> io::Result<()> {
        let hosts: Vec<_> = self.hosts.iter().map(String::as_str).collect();
        let issued = authority.issue(Subject { name: &self.name, hosts: &hosts, days: args.days.into() })?;
        let own_dir = self.own_dir(&args.dir);
        if let Some(dir) = &own_dir {
            create_dir(dir)?;
            fs::write(dir.join("ca.crt"), authority.pem())?;
        }
        let dir = own_dir.as_ref().unwrap_or(&args.dir);
        issued.write(dir, &self.name)?;
        File::open(dir)?.sync_all()
    }
}

pub fn run(CertCommand::Create(args): &CertCommand, format: Format) -> Result<(), Failure> {
    let holders: Vec<_> = args.nodes.iter().chain(&args.clients).collect();
    let ca_files = files_of(&args.dir, CA);
    refuse_shared_paths(&holders, &args.dir)?;
    if args.renew && !exists(&ca_files[0]) {
        // No running node would trust the certificates of a new CA.
        return Err(Failure::refused(&format!("{} has no CA, which --renew needs", args.dir.display())));
    }
    let _lock = lock(&args.dir).map_err(|error| Failure::Create(args.dir.clone(), error))?;
    for holder in &holders {
        refuse_existing_files(holder, args)?;
    }
    let authority = if ca_files.iter().any(|file| exists(file)) {
        let [cert, key] = &ca_files;
        Authority::load(cert, key, args.days.into()).map_err(|error| Failure::refused(&error.to_string()))?
    } else {
        let authority = create_ca(&args.dir).map_err(|error| Failure::Save(ca_files[0].clone(), error))?;
        report(format, "the CA", &ca_files)?;
        authority
    };
    for holder in holders {
        let files = holder.files(&args.dir);
        holder.write(&authority, args).map_err(|error| Failure::Save(files[0].clone(), error))?;
        let title = match holder.hosts.as_slice() {
            [] => format!("client {}", holder.name),
            hosts => format!("node {}", hosts.join(",")),
        };
        report(format, &title, &files)?;
    }
    Ok(())
}

/// The certificate and the key.
fn files_of(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")))
}

/// A link without a target counts.
fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

fn create_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn lock(dir: &Path) -> io::Result<File> {
    create_dir(dir)?;
    let lock = File::open(dir)?;
    lock.lock()?;
    Ok(lock)
}

fn refuse_shared_paths(holders: &[&Holder], dir: &Path) -> Result<(), Failure> {
    let mut paths = files_of(dir, CA).to_vec();
    for holder in holders {
        for path in holder.own_dir(dir).into_iter().chain(holder.files(dir)) {
            if paths.contains(&path) {
                return Err(Failure::refused(&format!("{} would be written twice", path.display())));
            }
            paths.push(path);
        }
    }
    Ok(())
}

fn refuse_existing_files(holder: &Holder, args: &CreateArgs) -> Result<(), Failure> {
    if let Some(dir) = holder.own_dir(&args.dir).filter(|dir| exists(dir) && !dir.is_dir()) {
        return Err(Failure::refused(&format!("{} is not a directory", dir.display())));
    }
    for file in holder.files(&args.dir) {
        if file.is_dir() {
            return Err(Failure::refused(&format!("{} is a directory", file.display())));
        }
        if exists(&file) && !args.renew {
            return Err(Failure::refused(&format!("{} exists; --renew replaces it", file.display())));
        }
    }
    let [cert, _] = holder.files(&args.dir);
    if let Some(host) = dropped_host(&cert, &holder.hosts) {
        let cert = cert.display();
        return Err(Failure::refused(&format!(
            "{cert} also names {host}: add it to --node, or delete the file"
        )));
    }
    Ok(())
}

fn create_ca(dir: &Path) -> io::Result<Authority> {
    // While a CA is replaced, one file holds two of them. The time distinguishes their names.
    let authority = Authority::new(&format!("distribKV CA {}", Time::now()))?;
    authority.own().write(dir, CA)?;
    File::open(dir)?.sync_all()?;
    Ok(authority)
}

fn report(format: Format, title: &str, files: &[PathBuf; 2]) -> Result<(), Failure> {
    let [cert, key] = files.each_ref().map(|file| file.to_string_lossy());
    let json = || json!({"created": title, "cert": cert, "key": key});
    match format.print(|| format!("created {title}: {cert}, {key}\n"), json) {
        // A closed pipe must not end the command with success before all files are written.
        Err(failure) if failure.is_silent() => Ok(()),
        result => result.map_err(Failure::after_change),
    }
}
