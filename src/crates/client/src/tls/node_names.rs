//! Tells the certificates of nodes from those of clients, if one CA signs both and no list names the nodes.
//!
//! The nodes of a cluster get their common names by one rule: all the same, numbered, or derived from their
//! hosts. So a peer's name must follow the pattern of this node's own. That needs no list of the members,
//! which has no name for a member that is about to join.

use std::collections::BTreeSet;
use std::fmt;

use rustls::pki_types::CertificateDer;

use super::certificate::Certificate;
use super::fault::{Fault, Fix};
use super::trust::Presented;

/// The placeholders in a pattern. A zero byte keeps them apart from the text of a name.
const NUMBER: &str = "\0number";
const HOST: &str = "\0host";
const FIRST_LABEL: &str = "\0label";

/// kubeadm names each member's certificate like its host. That CA signs for no other program on the host, and
/// its clients' certificates are not valid for servers.
const KUBEADM_CA: &str = "etcd-ca";

/// Whether a client could use a certificate.
type IsOfClient = Box<dyn Fn(Presented<'_>) -> bool + Send + Sync>;

pub(super) struct NodeNames {
    is_of_client: IsOfClient,
    /// The patterns of this node's own certificates.
    own: BTreeSet<String>,
    /// Whether the certificates of other programs would follow one of them.
    pub(super) is_ambiguous: bool,
}

impl fmt::Debug for NodeNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.own.fmt(f)
    }
}

impl NodeNames {
    pub(super) fn new(own: &[&CertificateDer<'_>], is_of_client: IsOfClient) -> Self {
        let leaves = Vec::from_iter(own.iter().filter_map(|leaf| Certificate::parse(leaf).ok()));
        let own: BTreeSet<_> = leaves.iter().flat_map(patterns).collect();
        let is_of_kubeadm = leaves.iter().all(|leaf| leaf.issuer_name.as_deref() == Some(KUBEADM_CA));
        Self { is_of_client, is_ambiguous: own.contains(HOST) && !is_of_kubeadm, own }
    }

    /// Refuses a certificate that a client could use, unless it is named like this node's.
    pub(super) fn check(&self, presented: Presented<'_>) -> Result<(), Fault> {
        let leaf = Certificate::parse(presented.leaf).map_err(|cause| Fault::new(cause, Fix::Unknown))?;
        if !patterns(&leaf).is_disjoint(&self.own) || !(self.is_of_client)(presented) {
            return Ok(());
        }
        let cause = format!(
            "counts as a client's: it has the CA of the clients, and its common name {:?} is unlike this \
             node's. If it is a node's, list the names of all nodes in --peer-cert-allowed-cn",
            leaf.common_name.unwrap_or_default()
        );
        Err(Fault::new(cause, Fix::Unknown))
    }
}

/// The common name with a placeholder for its numbers, or for one of the certificate's hosts.
fn patterns(leaf: &Certificate) -> BTreeSet<String> {
    let name = leaf.common_name.clone().unwrap_or_default().to_lowercase();
    let runs = name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    let numbered =
        runs.map(|run| if run[0].is_ascii_digit() { NUMBER.into() } else { String::from_utf8_lossy(run) });
    let mut patterns = BTreeSet::from([numbered.collect()]);
    for (_, host) in leaf.alt_names.iter().filter_map(|name| name.split_once(':')) {
        let host = host.to_lowercase();
        let label = host.split('.').next().unwrap_or_default();
        for (part, placeholder) in [(&host[..], HOST), (label, FIRST_LABEL)] {
            if name.contains(part) {
                patterns.insert(name.replace(part, placeholder));
            }
        }
    }
    // Most services are named like the first label of one of their hosts.
    patterns.remove(FIRST_LABEL);
    patterns
}
