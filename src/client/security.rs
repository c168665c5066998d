//! How a client protects its connections and proves its identity.

/// The security settings of a client. The default is plain text without credentials.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Security {}
