//! Compares two sorted sets of keys, with one page of each in memory.

use std::cmp::Ordering;
use std::collections::VecDeque;

use distribkv_base::ids::Revision;
use distribkv_state::mvcc::KeyValue;

/// Keys in ascending order.
#[allow(async_fn_in_trait, reason = "its callers have one thread")]
pub trait Pages {
    type Error;

    /// The next keys, and none after the last.
    async fn next_page(&mut self) -> Result<Vec<KeyValue>, Self::Error>;
}

#[derive(Debug, PartialEq, Eq)]
pub enum Difference {
    /// The mirror lacks this key of the source.
    Missing(KeyValue),
    /// The mirror has another version than this one of the source.
    Changed(KeyValue),
    /// Only the mirror has this key.
    Extra(KeyValue),
}

struct Side<P> {
    pages: P,
    keys: VecDeque<KeyValue>,
    has_ended: bool,
}

impl<P: Pages> Side<P> {
    fn new(pages: P) -> Self {
        Self { pages, keys: VecDeque::new(), has_ended: false }
    }

    async fn fill(&mut self) -> Result<(), P::Error> {
        if self.keys.is_empty() && !self.has_ended {
            self.keys = self.pages.next_page().await?.into();
            self.has_ended = self.keys.is_empty();
        }
        Ok(())
    }
}

/// The mirror's pages are read ahead of the returned keys, so the caller may change those meanwhile.
pub struct Differences<S, M> {
    source: Side<S>,
    mirror: Side<M>,
    newest_equal: Revision,
}

impl<S: Pages, M: Pages<Error = S::Error>> Differences<S, M> {
    pub fn new(source: S, mirror: M) -> Self {
        Self { source: Side::new(source), mirror: Side::new(mirror), newest_equal: Revision(0) }
    }

    /// The highest revision of the versions so far that both sides have.
    pub fn newest_equal(&self) -> Revision {
        self.newest_equal
    }

    /// The next difference in the order of the keys.
    pub async fn find(&mut self) -> Result<Option<Difference>, S::Error> {
        loop {
            self.source.fill().await?;
            self.mirror.fill().await?;
            let (source, mirror) = (&mut self.source.keys, &mut self.mirror.keys);
            let order = match (source.front(), mirror.front()) {
                (Some(ours), Some(theirs)) => ours.key.cmp(&theirs.key),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            match order {
                Ordering::Less => return Ok(source.pop_front().map(Difference::Missing)),
                Ordering::Greater => return Ok(mirror.pop_front().map(Difference::Extra)),
                Ordering::Equal => {
                    let wanted = source.pop_front().expect("both sides have a key");
                    if mirror.pop_front().as_ref() != Some(&wanted) {
                        return Ok(Some(Difference::Changed(wanted)));
                    }
                    self.newest_equal = self.newest_equal.max(wanted.mod_revision);
                }
            }
        }
    }
}
