//! How well a fact of the host suits a node. Its public name is `State`.

/// The assessment of a fact, in ascending severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assessment {
    /// As desired.
    Ok,
    /// The host does not report it.
    Unknown,
    /// It works, but could be improved.
    Better,
    /// A node does not start, or cannot keep its guarantees.
    Needed,
}

impl Assessment {
    /// The word for the table of findings.
    #[must_use]
    pub fn word(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unknown => "-",
            Self::Better => "better",
            Self::Needed => "needed",
        }
    }
}
