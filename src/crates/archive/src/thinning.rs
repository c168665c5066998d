//! The rule by which the additional backups of the native keys are thinned. The archive stores it, so that
//! every writer keeps the same backups.
//!
//! ```text
//! _archive/thinning/NUMBER-RULE    such as 000001-30m.10m-3h.1h. The highest name counts
//! ```
//!
//! A period keeps its last backup. So the state before an idle time stays, and writers that thin at once
//! never delete all backups of a period.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use distribkv_base::input::duration::parse_with_unit;

use crate::error::ArchiveError;
use crate::native_backups::{NativeBackup, NativeBackups};
use crate::retention::text_of;
use crate::store::Store;
use crate::time::Time;
use crate::timeline::{Gap, HELD_SPANS_MAX};

const FOLDER: &str = "_archive/thinning";
const DEFAULT: &str = "30m:10m,3h:1h,1d:1d";
const STEPS_MAX: usize = 8;

/// From each age on, one backup is kept for each period. The ages ascend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thinning(Vec<Step>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    age: Duration,
    period: Duration,
}

impl Step {
    fn parse(text: &str) -> Option<Self> {
        let seconds =
            |text| parse_with_unit(text).ok().filter(|it| it.as_secs() > 0 && it.subsec_nanos() == 0);
        let (age, period) = text.split_once(':')?;
        Some(Self { age: seconds(age)?, period: seconds(period)? })
    }

    fn period_of(self, time: Time) -> u128 {
        u128::from(time.0) / self.period.as_millis()
    }
}

impl Default for Thinning {
    fn default() -> Self {
        Self::parse(DEFAULT).expect("the default is valid")
    }
}

impl fmt::Display for Thinning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = self.0.iter().map(|it| format!("{}:{}", text_of(it.age), text_of(it.period)));
        f.write_str(&Vec::from_iter(steps).join(","))
    }
}

impl Thinning {
    /// # Errors
    /// The error has an example.
    pub fn parse(text: &str) -> Result<Self, String> {
        let steps: Option<Vec<_>> = text.split(',').map(Step::parse).collect();
        let ascends = |a: &Step, b: &Step| a.age < b.age && a.period <= b.period;
        steps.filter(|it| it.len() <= STEPS_MAX && it.is_sorted_by(ascends)).map(Self).ok_or_else(|| {
            format!(
                "expected up to {STEPS_MAX} ascending pairs AGE:PERIOD of whole seconds, such as {DEFAULT}"
            )
        })
    }

    /// `None`: no writer has needed a rule yet.
    pub async fn read(store: &Store) -> Result<Option<Self>, ArchiveError> {
        Ok(Self::list(store).await?.pop().map(|(_, rule)| rule))
    }

    /// The stored rules with their numbers. The last one counts.
    async fn list(store: &Store) -> Result<Vec<(u32, Self)>, ArchiveError> {
        let parse = |name: &str| {
            let (number, rule) = name.split_once('-')?;
            Some((number.parse().ok()?, Self::parse(&rule.replace('.', ":").replace('-', ",")).ok()?))
        };
        let mut rules: Vec<(u32, Self)> = Vec::new();
        store.list(FOLDER, |object| rules.extend(parse(&object.name))).await?;
        rules.sort_by_cached_key(|(number, rule)| (*number, rule.to_string()));
        Ok(rules)
    }

    /// Stores this rule, unless it applies already.
    pub(crate) async fn store(&self, store: &Store) -> Result<(), ArchiveError> {
        let number = match Self::list(store).await?.pop() {
            Some((_, rule)) if rule == *self => return Ok(()),
            last => last.map_or(0, |(number, _)| number).saturating_add(1),
        };
        let name = self.to_string().replace(':', ".").replace(',', "-");
        store.put(&format!("{FOLDER}/{number:06}-{name}"), format!("{self}\n").into()).await
    }

    /// No younger backup is thinned.
    pub(crate) fn first_age(&self) -> Duration {
        self.0[0].age
    }

    /// The additional backups that this rule drops, and those that no point within the retention needs.
    /// The time `retention` before `now` must have passed for certain.
    #[must_use]
    pub fn dropped<'a>(
        &self,
        backups: &'a NativeBackups,
        gaps: &[Gap],
        now: Time,
        retention: Option<Duration>,
    ) -> Vec<&'a NativeBackup> {
        let limit = retention.map(|it| now.minus(it)).unwrap_or_default();
        let additional = Vec::from_iter(backups.all.iter().filter(|it| it.is_additional()));
        let spared = spared(backups, gaps, limit);
        let is_replaced = |backup: &NativeBackup, next: &NativeBackup| {
            let step = self.0.iter().rfind(|it| now.since(backup.end) >= it.age);
            let shares_period = step.is_some_and(|it| it.period_of(backup.time) == it.period_of(next.time));
            // A backup from the future replaces none.
            next.end <= limit || (shares_period && next.end <= now)
        };
        let replaced = additional.windows(2).filter(|pair| is_replaced(pair[0], pair[1]));
        replaced.map(|pair| pair[0]).filter(|it| !spared.contains(&*it.path)).collect()
    }
}

/// The paths of the last backups before each gap within the retention, and before some earlier ones.
fn spared<'a>(backups: &'a NativeBackups, gaps: &[Gap], limit: Time) -> BTreeSet<&'a str> {
    let until = |time| backups.all.iter().rev().filter(move |it| it.is_additional() && it.end <= time);
    let mut spared = Vec::new();
    let expired = gaps.iter().filter(|it| it.to < limit).count();
    for gap in gaps.iter().skip(expired.saturating_sub(HELD_SPANS_MAX)) {
        spared.extend(until(gap.from).take(1));
        // The writer may have stored one after its last mark, and the next writer one before its snapshot.
        spared.extend(until(gap.to).take(2));
    }
    // The revisions go back if the cluster has started from old copies of its disks.
    let sealed = Vec::from_iter(backups.all.iter().filter(|it| it.revisions.is_some()));
    let before_loss = sealed.windows(2).rev().filter(|pair| pair[1].revisions < pair[0].revisions);
    spared.extend(before_loss.map(|pair| pair[0]).take(HELD_SPANS_MAX));
    spared.into_iter().map(|it| &*it.path).collect()
}
