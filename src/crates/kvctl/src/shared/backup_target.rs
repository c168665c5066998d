//! Where a backup of the cluster or of a keyspace goes, and the key that encrypts it.

use std::io;
use std::path::{Path, PathBuf};

use distribkv_archive::encryption::{Key, KeyArgs};
use distribkv_archive::store::{Store, is_url, looks_remote};
use distribkv_archive::time::Time;

use super::failure::Failure;
use super::print::note;
use super::signals::Signals;

pub const URL_HELP: &str = "\
URL is a directory or s3://BUCKET/PREFIX. S3 takes AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
AWS_SESSION_TOKEN and AWS_REGION, or the role of the pod or the instance. AWS_ENDPOINT_URL and AWS_CA_BUNDLE \
select another server.";

/// The end of the names that `kvctl backup` chooses.
pub const EXTENSION: &str = ".kvbackup";

pub struct Target {
    /// A file, a URL, or `-`.
    pub path: PathBuf,
    pub key: Option<Key>,
    /// `None` unless the path is a URL.
    pub object: Option<Object>,
}

pub struct Object {
    pub store: Store,
    pub name: String,
}

impl Target {
    /// The argument itself, or a new name within it if it is a directory, a bucket or a prefix.
    pub async fn of(argument: &Path, key: &KeyArgs, stem: &str, extension: &str) -> Result<Self, Failure> {
        let key = key.load()?;
        let text = argument.to_string_lossy();
        let (store, is_folder) = if is_url(argument) {
            let store = Store::open(argument)?.with_key(key.clone()).with_retries(note);
            let is_folder =
                has_children(&store).await? || text.ends_with('/') || text.matches('/').count() == 2;
            (Some(store), is_folder)
        } else {
            check_local(argument)?;
            (None, text != "-" && argument.is_dir())
        };
        let (mut path, mut name) = (argument.to_owned(), String::new());
        if is_folder {
            name = format!("{stem}-{}{extension}", Time::now().in_name());
            path.push(&name);
            note(format_args!("writing {}", path.display()));
        }
        Ok(Self { path, key, object: store.map(|store| Object { store, name }) })
    }
}

impl Object {
    /// Runs an upload. An error or a signal removes its parts.
    pub async fn upload<T>(&self, upload: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let result = Signals::catch().unless_received(upload).await;
        self.store.close().await;
        result.unwrap_or(Err(Failure::Interrupted))
    }
}

async fn has_children(store: &Store) -> Result<bool, Failure> {
    match store.children("").await {
        Ok((folders, objects)) => Ok(folders.len() + objects.len() > 0),
        // The credentials may only allow writing.
        Err(error) if error.is_access_denied() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

fn check_local(path: &Path) -> Result<(), Failure> {
    // The name of a file may have a colon.
    if looks_remote(path) {
        note("warning: this is a path on this host; a bucket is written as s3://BUCKET/PREFIX");
    }
    if path.to_string_lossy().ends_with('/') && !path.is_dir() {
        return Err(Failure::Create(path.into(), io::Error::other("there is no such directory")));
    }
    Ok(())
}
