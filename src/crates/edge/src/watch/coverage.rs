//! The events that one read of the replica returns.

use std::sync::Arc;

use distribkv_state::mvcc::KeySet;

use super::span::Span;

/// With more watchers, a read covers one span around all of them.
pub(super) const WATCHERS_MAX: usize = 2048;

/// The events that a watcher needs.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) span: Span,
    pub(super) has_previous: bool,
}

/// The events that a page holds.
#[derive(Clone)]
pub(super) struct Coverage {
    /// The smallest span around the keys.
    pub(super) span: Span,
    pub(super) keys: Arc<KeySet>,
    pub(super) has_previous: bool,
}

impl Coverage {
    /// All keys, without previous versions.
    pub(super) fn all() -> Self {
        Self::of_span(Span::all())
    }

    fn of_span(span: Span) -> Self {
        Self { keys: Arc::new([&span.to_range()].into_iter().collect()), span, has_previous: false }
    }

    /// The events of some watchers. `None` if there are none.
    pub(super) fn of(scopes: &[&Scope]) -> Option<Self> {
        let mut span = scopes.first()?.span.clone();
        let mut has_previous = false;
        for scope in scopes {
            span.widen(&scope.span);
            has_previous |= scope.has_previous;
        }
        if scopes.len() > WATCHERS_MAX {
            return Some(Self { has_previous, ..Self::of_span(span) });
        }
        let mut keys = KeySet::default();
        for scope in scopes {
            keys.insert(&scope.span.to_range());
        }
        Some(Self { span, keys: Arc::new(keys), has_previous })
    }

    pub(super) fn has_all_keys(&self) -> bool {
        self.keys.spans().len() == 1 && self.span == Span::all()
    }

    pub(super) fn covers(&self, scope: &Scope) -> bool {
        (self.has_previous || !scope.has_previous) && self.has_keys(&scope.span)
    }

    pub(super) fn has_keys(&self, span: &Span) -> bool {
        self.span.covers(span) && (self.keys.spans().len() == 1 || self.keys.covers(&span.to_range()))
    }

    /// The memory of its keys, which may outlive their watchers.
    pub(super) fn weight(&self) -> usize {
        self.keys.spans().skip(1).map(|(start, _)| 2 * (size_of::<Span>() + start.len())).sum()
    }
}
