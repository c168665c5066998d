//! The TLS of a node: loading at the start, and generated certificates.

use distribkv::host::exit::Exit;
use distribkv::host::start::directory::{Directory, Lock};
use distribkv::host::start::replacement;
use distribkv::host::start::setup::Setup;
use distribkv_base::input::address::host_and_port;
use distribkv_client::tls::{
    ClientTls, Files, Issued, NodeOptions, NodeTls, PeerPolicy, Protocols, Restrictions, Subject, TlsError,
};
use distribkv_cluster::config::Node;
use distribkv_cluster::members::{Member, address_of};

/// The validity of a generated certificate.
const VALID_DAYS: i64 = 3650;

/// The generated certificates that are needed. The given ones always are.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Generated {
    None,
    /// For a question to other nodes.
    ForPeers,
    All,
}

/// Creates the certificates of `--auto-tls` and `--peer-auto-tls`, unless an earlier start has left valid
/// ones. Returns whether the node needs one.
pub fn generate(setup: &Setup, needed: Generated, lock: &mut Lock) -> Result<bool, Exit> {
    let node = &setup.settings.node;
    let for_clients = node.auto_tls && needed == Generated::All;
    let advertised = setup.own.client_urls.iter().flatten().filter_map(|url| address_of(url));
    let listened = setup.listeners.iter().filter_map(|(place, _)| place.address().map(Into::into));
    let addresses: Vec<_> = advertised.chain(listened).chain([setup.own.address.clone()]).collect();
    let mut hosts: Vec<_> = addresses.iter().filter_map(|address| Some(host_and_port(address)?.0)).collect();
    hosts.extend(["localhost", "127.0.0.1", "::1"]);
    hosts.sort_unstable();
    hosts.dedup();
    let client = (for_clients, &node.cert_file, &node.key_file);
    let peer = (node.peer_auto_tls, &node.peer_cert_file, &node.peer_key_file);
    for side in [client, peer] {
        let (true, Some(cert), Some(key)) = side else { continue };
        let files = Files { cert: Some(cert.clone()), key: Some(key.clone()), ca: Some(cert.clone()) };
        if ClientTls::load(files).is_err() {
            let failed = |source| Exit::Io { what: format!("creating {}", cert.display()), source };
            lock.claim()?;
            replacement::create(&cert.with_file_name("")).map_err(failed)?;
            let issued = Issued::self_signed(Subject { name: "distribkv", hosts: &hosts, days: VALID_DAYS });
            issued.and_then(|issued| issued.write_to(cert, key)).map_err(failed)?;
        }
    }
    Ok(for_clients || node.peer_auto_tls)
}

/// The allowed versions and cipher suites, and the listed suites that are not used.
fn protocols(node: &Node) -> Result<(Protocols, Vec<String>), String> {
    let suites = node.cipher_suites.iter().map(|name| name.trim().to_owned());
    let mut suites: Vec<_> = suites.filter(|name| !name.is_empty()).collect();
    let [min, max] =
        [&node.tls_min_version, &node.tls_max_version].map(|it| it.as_deref().unwrap_or_default());
    let protocols = Protocols::new(min, max, &suites).map_err(|error| error.to_string())?;
    suites.retain(|name| !protocols.has_suite(name));
    Ok((protocols, suites))
}

pub fn load(setup: &Setup, directory: &Directory, needed: Generated) -> Result<NodeTls, Exit> {
    let usage = |error: TlsError| Exit::Usage(error.to_string());
    let mut node = setup.settings.node.clone();
    if node.auto_tls && needed < Generated::All {
        [node.cert_file, node.key_file] = [None, None];
        if let ca @ Some(_) = node.trusted_ca_file.take() {
            ClientTls::load(Files { ca, ..Files::default() }).map_err(usage)?;
        }
    }
    if node.peer_auto_tls && needed < Generated::ForPeers {
        [node.peer_cert_file, node.peer_key_file, node.peer_trusted_ca_file] = [None, None, None];
    }
    let (protocols, _) = protocols(&node).map_err(Exit::Usage)?;
    let catalog = directory.catalog();
    let restrictions = Restrictions {
        protocols,
        client_crl: node.client_crl_file,
        peer_crl: node.peer_crl_file,
        client_common_names: node.client_cert_allowed_cn,
        client_hosts: node.client_cert_allowed_hostname,
        peer_client: Files { cert: node.peer_client_cert_file, key: node.peer_client_key_file, ca: None },
        are_peers_unverified: node.peer_auto_tls,
    };
    let policy = PeerPolicy {
        allowed_common_names: node.peer_cert_allowed_cn,
        allowed_hosts: node.peer_cert_allowed_hostname,
        is_tls_optional: node.peer_tls_optional,
    };
    let options = NodeOptions {
        clients: Files { cert: node.cert_file, key: node.key_file, ca: node.trusted_ca_file },
        client_cert_auth: node.client_cert_auth,
        peers: Files { cert: node.peer_cert_file, key: node.peer_key_file, ca: node.peer_trusted_ca_file },
        addresses: if catalog.is_some() { Vec::new() } else { setup.settings.cluster.peers.clone() },
        own_address: setup.own.address.clone(),
    };
    let tls = NodeTls::load_restricted(options, policy, restrictions).map_err(usage)?;
    if let Some(catalog) = catalog {
        tls.set_addresses(catalog.members.iter().flat_map(Member::addresses));
    }
    Ok(tls)
}

/// The warning for the cipher suites that are not used.
pub fn unused_suites(node: &Node) -> Option<String> {
    let (_, unused) = protocols(node).ok().filter(|(_, unused)| !unused.is_empty())?;
    Some(format!("not using these of --cipher-suites: {}", unused.join(", ")))
}
