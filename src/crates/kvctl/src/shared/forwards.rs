//! The value of `--connect-to`.

use distribkv_base::input::address;
use distribkv_client::Security;

use super::failure::Failure;

/// Adds lists such as `a:1=localhost:2,b:1=localhost:3`. Errors name `setting` as their origin.
pub fn add(mut security: Security, setting: &str, lists: &[String]) -> Result<Security, Failure> {
    let parse = |text: &str| {
        let plain = text.trim().trim_start_matches("https://");
        address::parse(plain).map_err(|fault| Failure::usage(format!("{setting} {fault}")))
    };
    for pair in lists.iter().flat_map(|list| list.split(',')).filter(|pair| !pair.trim().is_empty()) {
        let Some((node, target)) = pair.split_once('=') else {
            let form = "expected NODE=TARGET, for example kv1.example:2379=localhost:12379";
            return Err(Failure::usage(format!("{setting} {pair:?}: {form}")));
        };
        security = security.with_connect_to(parse(node)?, parse(target)?);
    }
    Ok(security)
}
