//! The description of a setting.

/// A setting. A name that it lacks is empty.
pub struct Row {
    /// The path of its field, as in a TOML file. Without one, the start reads the value by its flag.
    pub key: &'static str,
    pub flag: &'static str,
    /// The name of etcd's flag. Its variable is `ETCD_` and the name in capitals.
    pub etcd: &'static str,
    /// Whether a node with `--peers`, which may share its environment with an etcd, follows the variable.
    pub is_for_all_nodes: bool,
    /// A flag without a text is not listed in the help.
    pub help: &'static str,
    pub kind: Kind,
    pub protects: Protects,
}

/// The type of a value, with its placeholder in the help. The reader of its field parses units and names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A setting of etcd counts as unset if it is empty.
    Text(&'static str),
    /// Like a text. Repeated flags add up.
    List(&'static str),
    /// A text that is never printed.
    Secret,
    Number(&'static str),
    /// A number that counts as unset if it is 0, as in etcd.
    Interval(&'static str),
    /// A size that counts as 0 if it is negative, as in etcd.
    Quota,
    /// Its flag needs no value. One that begins with `no-` has the opposite of its field.
    Switch(&'static str),
    /// It names the members or their URLs, and so makes a node a member in etcd's sense.
    Member(&'static str),
    /// The node cannot do what it asks for. It has the values that ask for nothing, and the remedy.
    Unsupported(&'static [&'static str], &'static str),
    /// A setting of etcd without an effect on a running node.
    Ignored,
}

/// Whether a setting protects data or access, and which other value is weaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protects {
    No,
    Yes,
    SameFile,
    StaysOn,
    NoMoreNames,
    NoLower,
}

/// A setting that only TOML files have, until it gets a flag.
pub(super) const fn key(key: &'static str) -> Row {
    flag("", Kind::Secret, "").sets(key)
}

pub(super) const fn flag(flag: &'static str, kind: Kind, help: &'static str) -> Row {
    Row { key: "", flag, etcd: "", is_for_all_nodes: false, help, kind, protects: Protects::No }
}

/// A flag that etcd has too.
pub(super) const fn shared(name: &'static str, kind: Kind, help: &'static str) -> Row {
    flag(name, kind, help).etcd(name)
}

impl Row {
    pub(super) const fn sets(self, key: &'static str) -> Self {
        Self { key, ..self }
    }

    pub(super) const fn etcd(self, etcd: &'static str) -> Self {
        Self { etcd, ..self }
    }

    pub(super) const fn on_all_nodes(self) -> Self {
        Self { is_for_all_nodes: true, ..self }
    }

    pub(super) const fn protects(self, protects: Protects) -> Self {
        Self { protects, ..self }
    }
}
