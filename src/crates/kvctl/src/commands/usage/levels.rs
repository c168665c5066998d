//! Splits a key into the prefixes that it counts for.

#[derive(Clone, Copy)]
pub struct Levels {
    /// The length of the prefix that all keys share.
    pub start: usize,
    pub depth: usize,
    pub separator: u8,
}

impl Levels {
    /// The prefixes of a key, shortest first. Each ends with the separator. A separator right after the
    /// shared prefix is no level, so `/registry` and `/registry/` have the same levels below them.
    pub fn of(self, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        let ends = (self.start + 1..key.len()).filter(move |at| key[*at] == self.separator);
        ends.take(self.depth).map(|end| &key[..=end])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_counted_below_the_shared_prefix() {
        for (shared, depth, key, expected) in [
            ("", 2, "/registry/pods/default/web", "/registry/ /registry/pods/"),
            ("/registry", 1, "/registry/pods/default/web", "/registry/pods/"),
            ("/registry/", 1, "/registry/pods/default/web", "/registry/pods/"),
            ("", 9, "a//b/", "a/ a// a//b/"),
            ("", 2, "compact_rev_key", ""),
            ("a/", 2, "a/", ""),
            ("", 0, "a/b", ""),
        ] {
            let levels = Levels { start: shared.len(), depth, separator: b'/' };
            assert_eq!(Vec::from_iter(levels.of(key.as_bytes())).join(&b' '), expected.as_bytes(), "{key}");
        }
    }
}
