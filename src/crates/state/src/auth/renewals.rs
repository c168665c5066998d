//! The expiry of tokens that were used after their login. Nodes merge these tables in any order.
//!
//! ```text
//! format u8 = 1 | (holder u64 | signed expiry u64 | renewed expiry u64) …
//! ```
//!
//! Numbers are little-endian, times are milliseconds since 1970. No token can be derived from an entry.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};

use super::token::Claims;

const FORMAT: u8 = 1;
/// The most entries. The encoded table fits into one value.
const TOKENS_MAX: usize = 32_768;

/// Identifies a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenId {
    /// A hash of the user and its generation.
    holder: u64,
    signed_expiry_ms: u64,
}

impl TokenId {
    pub fn of(claims: &Claims) -> Self {
        let hash = digest(&SHA256, &[&claims.generation.to_le_bytes(), claims.user.as_bytes()].concat());
        let holder = u64::from_le_bytes(*hash.as_ref().first_chunk().expect("a hash has 32 bytes"));
        Self { holder, signed_expiry_ms: claims.expires_ms }
    }
}

/// The renewed expiry of each token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewals(BTreeMap<TokenId, u64>);

impl Renewals {
    pub fn expiry_ms(&self, token: TokenId) -> u64 {
        self.0.get(&token).copied().unwrap_or(token.signed_expiry_ms)
    }

    /// Moves the expiry of a token to a later time. An earlier one is ignored.
    pub fn extend(&mut self, token: TokenId, expiry_ms: u64, now_ms: u64) {
        self.raise(token, expiry_ms);
        if self.0.len() > TOKENS_MAX {
            self.prune(now_ms);
        }
    }

    /// Adds an encoded table, and drops the expired entries. A table of an unknown format counts as empty.
    pub fn merge(&mut self, encoded: &[u8], now_ms: u64) {
        let (numbers, _) = encoded.strip_prefix(&[FORMAT]).unwrap_or_default().as_chunks::<8>();
        for entry in numbers.as_chunks::<3>().0 {
            let [holder, signed_expiry_ms, expiry_ms] = entry.map(u64::from_le_bytes);
            self.raise(TokenId { holder, signed_expiry_ms }, expiry_ms);
        }
        self.prune(now_ms);
    }

    pub fn encode(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|(id, expiry_ms)| [id.holder, id.signed_expiry_ms, *expiry_ms]);
        std::iter::once(FORMAT).chain(numbers.flat_map(u64::to_le_bytes)).collect()
    }

    fn raise(&mut self, token: TokenId, expiry_ms: u64) {
        let known = self.0.entry(token).or_default();
        *known = expiry_ms.max(*known);
    }

    /// Drops the expired entries. If the table is still nearly full, the users with the most tokens lose
    /// their least recently used ones, until an eighth is free.
    fn prune(&mut self, now_ms: u64) {
        const KEPT_MAX: usize = TOKENS_MAX / 8 * 7;
        self.0.retain(|_, expiry_ms| *expiry_ms > now_ms);
        if self.0.len() <= KEPT_MAX {
            return;
        }
        let mut entries: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
        entries.sort_unstable_by_key(|(id, expiry_ms)| (id.holder, Reverse(*expiry_ms)));
        let holders = entries.chunk_by(|left, right| left.0.holder == right.0.holder);
        let mut ranked: Vec<_> = holders.flat_map(|own| own.iter().enumerate()).collect();
        ranked.sort_unstable_by_key(|(rank, (_, expiry_ms))| (*rank, Reverse(*expiry_ms)));
        self.0 = ranked.into_iter().take(KEPT_MAX).map(|(_, entry)| *entry).collect();
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn table_of(entries: &[(u64, u64, u64)]) -> Renewals {
        let mut table = Renewals::default();
        for &(holder, signed_expiry_ms, expiry_ms) in entries {
            table.extend(TokenId { holder, signed_expiry_ms }, expiry_ms, 0);
        }
        table
    }

    #[test]
    fn a_user_with_many_tokens_evicts_only_its_own() {
        let flood = (0..2 * TOKENS_MAX as u64).map(|n| (2, n, 1_000_000 + n));
        let table = table_of(&std::iter::once((1, 5, 10)).chain(flood).collect::<Vec<_>>());
        assert!(table.0.len() <= TOKENS_MAX && table.encode().len() < 1_000_000);
        let expiry_of = |holder, signed_expiry_ms| table.expiry_ms(TokenId { holder, signed_expiry_ms });
        assert_eq!([expiry_of(1, 5), expiry_of(2, 7), expiry_of(2, 60_000)], [10, 7, 1_060_000]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_merge_keeps_the_latest_expiry_of_live_tokens(
            left in vec((0..3_u64, 0..3_u64, 0..9_u64), 0..9),
            right in vec((0..3_u64, 0..3_u64, 0..9_u64), 0..9),
            now_ms in 0..9_u64,
        ) {
            let mut merged = table_of(&left);
            merged.merge(&table_of(&right).encode(), now_ms);
            let live: Vec<_> = left.into_iter().chain(right).filter(|entry| entry.2 > now_ms).collect();
            prop_assert_eq!(merged, table_of(&live));
        }

        #[test]
        fn any_bytes_can_be_merged(format in 0..3_u8, rest in vec(any::<u8>(), 0..100)) {
            let mut table = Renewals::default();
            table.merge(&[&[format][..], &rest].concat(), 0);
            prop_assert_eq!(table.0.len(), if format == FORMAT { rest.len() / 24 } else { 0 });
        }
    }
}
