//! Access to the status page: by client certificate, HTTP Basic or a token, with the permission of
//! `kvctl status`. A browser repeats its password with every refresh; the node hashes it only once.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv_env::Env;

use super::response::{Code, Response};
use crate::access::{AccessError, Caller, ClientInfo, Login};
use crate::grpc::{Method, Status, Unary};
use crate::keyspace::Store;
use crate::scope::{Scope, admit_late};

/// Checks that a client may call a method. Returns whether it is an operator, or else the response.
pub(super) async fn admit<E: Env, S: Store>(
    scope: &Scope<E, S>,
    client: &ClientInfo,
    authorization: Option<&str>,
    method: Unary,
) -> Result<bool, Response> {
    let error = match check(scope, client, authorization, Method::Unary(method)).await {
        Ok(caller) => return Ok(scope.access().check(&caller, |rights| rights.root()).is_ok()),
        Err(error) => error,
    };
    let code = match error {
        AccessError::TooManyLogins => Code::TooManyRequests,
        AccessError::UnknownPolicy | AccessError::Failed(_) => Code::Unavailable,
        _ => Code::Unauthorized,
    };
    Err(Response::text(code, error))
}

async fn check<E: Env, S: Store>(
    scope: &Scope<E, S>,
    client: &ClientInfo,
    authorization: Option<&str>,
    method: Method,
) -> Result<Caller, AccessError> {
    let access = scope.access();
    let by_certificate = Caller::new(client.clone(), None);
    let Err(error) = admit_late(scope, &by_certificate, method, scope.deadline(None)).await else {
        return Ok(by_certificate);
    };
    let refuse = |caller: &Caller, error: AccessError| {
        scope.auditor().page_login(caller, None).end(Some(&error.clone().into()));
        error
    };
    let token = match authorization.and_then(|header| header.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.to_owned(),
        Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => {
            let login = login_of(client, encoded)
                .ok_or_else(|| refuse(&by_certificate, AccessError::WrongPassword))?;
            let audit = scope.auditor().page_login(&by_certificate, Some(&login.user));
            let token = access.node().log_in(scope.env(), login).await;
            audit.end(token.clone().err().map(Status::from).as_ref());
            token?
        }
        // A browser's first request has no credentials.
        _ if authorization.is_none() && client.common_name.is_none() => return Err(error),
        _ => return Err(refuse(&by_certificate, error)),
    };
    let caller = Caller::new(client.clone(), Some(token.into()));
    admit_late(scope, &caller, method, scope.deadline(None)).await.map_err(|error| refuse(&caller, error))?;
    Ok(caller)
}

fn login_of(client: &ClientInfo, encoded: &str) -> Option<Login> {
    let decoded = BASE64_STANDARD.decode(encoded.trim()).ok()?;
    let (user, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some(Login { address: client.address, keyspace: None, user: user.into(), password: password.into() })
}
