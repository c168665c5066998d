//! Distinguishes URLs from local paths.

use std::path::Path;

use object_store::path::Path as ObjectPath;

/// An invalid URL is not quoted, because it may contain credentials.
const URL_RULE: &str = "a URL must be s3://BUCKET/PREFIX, or a path without a scheme. The server goes into \
                        AWS_ENDPOINT_URL, and credentials into AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. \
                        A local path with a colon needs ./ before it";

/// Whether an argument is meant as a URL. A mistyped one must not become a directory on this host.
#[must_use]
pub fn is_url(argument: &Path) -> bool {
    let text = argument.to_string_lossy().trim_start().to_ascii_lowercase();
    if text.starts_with("arn:") && text.contains(":s3") && !argument.exists() {
        return true;
    }
    // The first part of its path ends with a colon.
    text.split_once('/')
        .is_some_and(|(scheme, rest)| scheme == "s3:" || (scheme.ends_with(':') && rest.starts_with('/')))
}

/// Whether other programs would read a path as a remote place: `minio:bucket`, `user@host:/srv` or
/// `host:9000/bucket`. The colons of a time of day do not count.
#[must_use]
pub fn looks_remote(argument: &Path) -> bool {
    let text = argument.to_string_lossy();
    let first = text.split('/').next().unwrap_or_default();
    first.split_once(':').is_some_and(|(before, after)| {
        let digits = after.bytes().take_while(u8::is_ascii_digit).count();
        digits != 2 || before.bytes().rev().take_while(u8::is_ascii_digit).count() < 2
    })
}

/// An existing directory may have any name.
pub(super) fn is_local(archive: &Path) -> bool {
    !is_url(archive) && (!looks_remote(archive) || archive.is_dir())
}

pub(super) fn parse_url(url: &str) -> Result<(&str, ObjectPath), &'static str> {
    if url != url.trim() || url.contains('?') {
        return Err("the URL begins or ends with a space, or contains a question mark");
    }
    let rest = url.strip_prefix("s3://").ok_or(URL_RULE)?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let is_name = bucket.bytes().all(|it| it.is_ascii_alphanumeric() || b".-_".contains(&it));
    if !is_name || !bucket.starts_with(char::is_alphanumeric) {
        return Err(URL_RULE);
    }
    let prefix = ObjectPath::parse(prefix);
    Ok((bucket, prefix.map_err(|_| "the prefix of the URL has an empty part, a dot or a control character")?))
}
