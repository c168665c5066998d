//! The self-signed certificates of `--auto-tls` and `--peer-auto-tls`. They have the same paths as in etcd,
//! because scripts read them.

use std::path::{Path, PathBuf};

use distribkv::host::exit::Exit;
use distribkv_base::input::address::host_and_port;
use distribkv_client::tls::{ClientTls, Files, Issued, Subject};
use distribkv_shard::config::Node;
use distribkv_shard::members::address_of;

use crate::data_dir;
use crate::etcd_settings::{Place, Topology};

/// Their folder in the data directory.
pub const DIR: &str = "fixtures";
const VALID_DAYS: i64 = 3650;

/// Sets the paths of the files. As in etcd, given files turn the flag of their side off.
pub fn set_paths(node: &mut Node, data_dir: &Path) -> Result<(), String> {
    let paths = |side| ["cert.pem", "key.pem"].map(|name| Some(data_dir.join(DIR).join(side).join(name)));
    node.auto_tls &= node.cert_file.is_none() && node.key_file.is_none();
    node.peer_auto_tls &= node.peer_cert_file.is_none() && node.peer_key_file.is_none();
    if node.auto_tls {
        [node.cert_file, node.key_file] = paths("client");
    }
    if !node.peer_auto_tls {
        return Ok(());
    }
    let has_names = !node.peer_cert_allowed_cn.is_empty() || !node.peer_cert_allowed_hostname.is_empty();
    if has_names
        || node.peer_client_cert_auth
        || node.peer_trusted_ca_file.is_some()
        || node.peer_crl_file.is_some()
    {
        return Err(
            "--peer-auto-tls verifies no peer, but another setting asks for that: remove it, or set \
                    --peer-cert-file and --peer-key-file"
                .into(),
        );
    }
    [node.peer_cert_file, node.peer_key_file] = paths("peer");
    node.peer_trusted_ca_file = node.peer_cert_file.clone();
    Ok(())
}

/// Creates the files, unless an earlier start has left valid ones.
pub fn create(node: &Node, topology: &Topology) -> Result<(), Exit> {
    let mut addresses = vec![topology.own.address.clone()];
    addresses.extend(topology.own.client_urls.iter().flatten().filter_map(|url| address_of(url)));
    for (place, _) in &topology.listeners {
        if let Place::Tcp(address) = place {
            addresses.push(address.clone());
        }
    }
    let mut hosts: Vec<_> = addresses.iter().filter_map(|address| Some(host_and_port(address)?.0)).collect();
    hosts.extend(["localhost", "127.0.0.1", "::1"]);
    hosts.sort_unstable();
    hosts.dedup();
    for side in [
        (node.auto_tls, &node.cert_file, &node.key_file),
        (node.peer_auto_tls, &node.peer_cert_file, &node.peer_key_file),
    ] {
        let (true, Some(cert), Some(key)) = side else { continue };
        let some = |path: &PathBuf| Some(path.clone());
        if ClientTls::load(Files { cert: some(cert), key: some(key), ca: some(cert) }).is_err() {
            data_dir::create(&cert.with_file_name(""))
                .and_then(|()| {
                    Issued::self_signed(Subject { name: "distribkv", hosts: &hosts, days: VALID_DAYS })
                })
                .and_then(|issued| issued.write_to(cert, key))
                .map_err(|source| Exit::Io { what: format!("creating {}", cert.display()), source })?;
        }
    }
    Ok(())
}
