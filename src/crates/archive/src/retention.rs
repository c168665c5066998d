//! The retentions that an archive stores, so that every writer keeps the same time.
//!
//! ```text
//! _archive/retention/NUMBER-SECONDS             for all keyspaces
//! _archive/retention/NUMBER-SECONDS-KEYSPACE    for one
//! ```
//!
//! The highest number counts. If two writers have taken the same one, the longer time does.

use std::time::Duration;

use distribkv_base::keyspace::is_name;

use crate::error::ArchiveError;
use crate::store::Store;
use crate::time::Time;

const FOLDER: &str = "_archive/retention";

#[derive(Debug, Default)]
pub struct Retentions(Vec<Setting>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Setting {
    number: u32,
    seconds: u64,
    /// `None`: all keyspaces.
    keyspace: Option<String>,
}

impl Setting {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, '-');
        let number = parts.next()?.parse().ok()?;
        let seconds = parts.next()?.parse().ok()?;
        let setting = Self { number, seconds, keyspace: parts.next().map(str::to_owned) };
        let is_valid = seconds > 0 && setting.keyspace.as_deref().is_none_or(is_name);
        (is_valid && setting.path() == format!("{FOLDER}/{text}")).then_some(setting)
    }

    fn path(&self) -> String {
        let scope = self.keyspace.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
        format!("{FOLDER}/{:06}-{}{scope}", self.number, self.seconds)
    }
}

impl Retentions {
    pub async fn read(store: &Store) -> Result<Self, ArchiveError> {
        let mut settings = Vec::new();
        store.list(FOLDER, |object| settings.extend(Setting::parse(&object.name))).await?;
        settings.sort();
        Ok(Self(settings))
    }

    /// `None`: version 0.2 has begun the archive, and no writer has had `--retention` since.
    #[must_use]
    pub fn of(&self, keyspace: &str) -> Option<Duration> {
        let setting = self.0.iter().rfind(|it| it.keyspace.as_deref().is_none_or(|name| name == keyspace))?;
        Some(Duration::from_secs(setting.seconds))
    }

    /// The time from which a keyspace keeps all points, by this host's clock.
    #[must_use]
    pub fn limit_of(&self, keyspace: &str) -> Time {
        self.of(keyspace).map(|it| Time::now().minus(it)).unwrap_or_default()
    }

    /// Stores the retention of one keyspace or of all, unless it applies already.
    pub(crate) async fn set(
        &mut self,
        store: &Store,
        keyspace: Option<&str>,
        retention: Duration,
    ) -> Result<(), ArchiveError> {
        let seconds = retention.as_secs_f64().ceil() as u64;
        let is_set = match keyspace {
            Some(name) => self.of(name) == Some(Duration::from_secs(seconds)),
            None => self.0.last().is_some_and(|it| it.keyspace.is_none() && it.seconds == seconds),
        };
        if is_set {
            return Ok(());
        }
        let number = self.0.last().map_or(0, |it| it.number).saturating_add(1);
        let setting = Setting { number, seconds, keyspace: keyspace.map(str::to_owned) };
        store.with_key(None).put(&setting.path(), format!("{}\n", text_of(retention)).into()).await?;
        let replaced = self.0.extract_if(.., |it| keyspace.is_none() || it.keyspace == setting.keyspace);
        // A setting that stays has a lower number, and so no effect.
        let _ = store.delete(&Vec::from_iter(replaced.map(|it| it.path()))).await;
        self.0.push(setting);
        Ok(())
    }
}

/// A time in the form of a flag.
#[must_use]
pub fn text_of(time: Duration) -> String {
    let mut units = [(86_400, "d"), (3600, "h"), (60, "m")].into_iter();
    let (seconds, unit) =
        units.find(|(seconds, _)| time.as_secs().is_multiple_of(*seconds)).unwrap_or((1, "s"));
    format!("{}{unit}", time.as_secs() / seconds)
}
