//! What the listeners of a node give to other hosts.

/// It follows from the settings and the bound addresses, and does not change while the node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exposure {
    /// The settings that let hosts without credentials in, as the operator knows them.
    pub opt_outs: Vec<&'static str>,
    /// Whether any host can open a link.
    pub has_open_links: bool,
    /// Whether no other node can open a link, because this one could not verify it.
    pub refuses_links: bool,
    /// Set if the node can serve only logins. It is the error for a start that finds access control off.
    pub without_users: Option<String>,
}
