//! The settings of etcd that no flag of `kvserver` stands for, and the values that need an adjustment.

use std::path::PathBuf;

use distribkv_base::input::text;
use distribkv_shard::config::Node;

use super::table::{FALSE, Row, TRUE};
use super::{EtcdSettings, Given};

/// The upper limit of `--max-request-bytes`.
const REQUEST_BYTES_MAX: u64 = 10 << 20;

impl EtcdSettings {
    /// Turns the option `ttl` of `auth-token=jwt,…` into `auth-token-ttl`. Returns a notice.
    pub fn translate_token(&mut self) -> Result<Option<String>, String> {
        let Some(Given { value, source, .. }) = self.get("auth-token").cloned() else { return Ok(None) };
        let value = value.to_string_lossy();
        let mut options = value.split(',');
        match options.next() {
            Some("simple") => return Ok(None),
            Some("jwt") => {}
            _ => return Err(format!("{source}: the type is neither simple nor jwt")),
        }
        let notice =
            format!("{source} asks for jwt: the cluster signs tokens of its own, and uses only the ttl");
        if let Some(ttl) = options.find_map(|option| option.strip_prefix("ttl=")) {
            self.all.push(Given { row: Row::named("auth-token-ttl"), value: ttl.into(), source });
        }
        Ok(Some(notice))
    }

    /// Adjusts the values that etcd accepts, and that a node with `--peers` refuses. Returns the notices.
    pub fn adjust(&self, node: &mut Node) -> Vec<String> {
        let mut notices = Vec::new();
        if node.max_request_bytes > REQUEST_BYTES_MAX {
            node.max_request_bytes = REQUEST_BYTES_MAX;
            notices.push(format!("--max-request-bytes is above the limit: using {REQUEST_BYTES_MAX}"));
        }
        let is_alone = self.text("initial-cluster").is_none_or(|members| !members.contains(','));
        if is_alone
            && node.peer_cert_file.is_some()
            && node.peer_trusted_ca_file.is_none()
            && !node.peer_client_cert_auth
        {
            node.peer_trusted_ca_file = node.peer_cert_file.clone();
            notices.push(
                "no --peer-trusted-ca-file: peers need a certificate that is in --peer-cert-file".into(),
            );
        }
        notices
    }

    pub fn forces_new_cluster(&self) -> Result<bool, String> {
        match self.text("force-new-cluster").as_deref() {
            Some(text) if TRUE.contains(&text) => Ok(true),
            Some(text) if !FALSE.contains(&text) => {
                Err(format!("--force-new-cluster: {text:?} is neither true nor false"))
            }
            Some(_) | None => Ok(false),
        }
    }

    /// The password with which some images of etcd turn on access control.
    pub fn root_password(&self) -> Result<Option<String>, String> {
        let (source, password) = match (self.get("root-password-file"), self.get("root-password")) {
            (Some(file), _) => {
                let read = text::read(file.value.as_ref());
                (&file.source, read.map(|text| text.trim_end_matches(['\r', '\n']).to_owned()))
            }
            (None, Some(given)) => {
                (&given.source, given.value.clone().into_string().map_err(|_| "it is not UTF-8".into()))
            }
            (None, None) => return Ok(None),
        };
        let checked = password.and_then(|it| distribkv_state::auth::check_password(&it).map(|()| Some(it)));
        checked.map_err(|reason| format!("{source}: {reason}"))
    }

    /// The place of etcd's log, if that is not in the data directory. Only a conversion reads it.
    pub fn wal_dir(&self) -> Option<PathBuf> {
        let given = self.all.iter().rfind(|given| given.row.is_some_and(|row| row.name == "wal-dir"))?;
        Some(given.value.clone().into())
    }
}
