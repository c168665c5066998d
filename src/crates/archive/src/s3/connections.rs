//! Creates the HTTP client of a bucket. That of `object_store` shows no progress of an upload.

use std::error::Error;

use object_store::{ClientConfigKey as Key, ClientOptions};
use reqwest::{Certificate, Client, NoProxy, Proxy};

use super::variables::is_true;
use crate::key_file::read_keys;

/// Applies the options that `AWS_*` variables can set. `Transport` has the timeout of reads.
pub(super) fn client_of(options: &ClientOptions, ca_bundle: Option<&str>) -> Result<Client, Box<dyn Error>> {
    let text = |key| options.get_config_value(&key);
    let is_set = |key| text(key).is_some_and(|it| is_true(&it));
    let time = |key| text(key).map(|it| humantime::parse_duration(&it)).transpose();
    let mut builder = Client::builder()
        .user_agent(
            text(Key::UserAgent).as_deref().unwrap_or(concat!("distribKV/", env!("CARGO_PKG_VERSION"))),
        )
        .https_only(!is_set(Key::AllowHttp))
        .danger_accept_invalid_certs(is_set(Key::AllowInvalidCertificates))
        .http2_keep_alive_interval(time(Key::Http2KeepAliveInterval)?)
        .http2_keep_alive_while_idle(is_set(Key::Http2KeepAliveWhileIdle))
        .http2_max_frame_size(text(Key::Http2MaxFrameSize).map(|it| it.parse::<u32>()).transpose()?)
        .pool_max_idle_per_host(text(Key::PoolMaxIdlePerHost).map_or(Ok(usize::MAX), |it| it.parse())?);
    for key in [Key::Timeout, Key::ConnectTimeout, Key::PoolIdleTimeout, Key::Http2KeepAliveTimeout] {
        builder = match (key, time(key)?) {
            (_, None) => builder,
            (Key::Timeout, Some(time)) => builder.timeout(time),
            (Key::ConnectTimeout, Some(time)) => builder.connect_timeout(time),
            (Key::PoolIdleTimeout, Some(time)) => builder.pool_idle_timeout(time),
            (_, Some(time)) => builder.http2_keep_alive_timeout(time),
        };
    }
    if is_set(Key::Http2Only) {
        builder = builder.http2_prior_knowledge();
    } else if is_set(Key::Http1Only) {
        builder = builder.http1_only();
    }
    let pem = ca_bundle.map(|path| read_keys(path.as_ref())).transpose()?.unwrap_or_default();
    let mut roots = Certificate::from_pem_bundle(pem.as_bytes())?;
    if let Some(url) = text(Key::ProxyUrl) {
        let excluded = text(Key::ProxyExcludes).and_then(|it| NoProxy::from_string(&it));
        builder = builder.proxy(Proxy::all(url)?.no_proxy(excluded));
        roots.extend(Certificate::from_pem_bundle(
            text(Key::ProxyCaCertificate).unwrap_or_default().as_bytes(),
        )?);
    }
    let builder = if is_set(Key::NoSystemCertificates) {
        builder.tls_certs_only(roots)
    } else {
        builder.tls_certs_merge(roots)
    };
    Ok(builder.build()?)
}
