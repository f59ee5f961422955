//! Queries beyond the 65 534 bytes that a [`Uri`] holds, which kube-apiserver accepts.
//!
//! Only selectors and exec's command have a reason to be that long. The request's URI keeps all other parameters, and an
//! extension has the whole query. Code that reads those three parameters must use [`whole`].

use std::sync::Arc;

use ::http::request::Parts;
use ::http::uri::PathAndQuery;
use ::http::{Extensions, Uri};
use pintle_kube_types::Status;

const LONG_PARAMETERS: [&str; 3] = ["labelSelector=", "fieldSelector=", "command="];
/// The longest URI of the `http` crate.
pub const MAX_URI: usize = 65_534;

#[derive(Clone, Debug)]
struct LongQuery(Arc<str>);

/// Replaces the path and query of a request by `target`.
pub fn set_target(parts: &mut Parts, target: &str) -> Result<(), Status> {
    let invalid = || Status::bad_request("invalid URL");
    let mut short = target.to_owned();
    parts.extensions.remove::<LongQuery>();
    if let Some((path, query)) = target.split_once('?').filter(|_| target.len() > MAX_URI) {
        let is_short = |pair: &&str| !LONG_PARAMETERS.iter().any(|it| pair.starts_with(it));
        let kept: Vec<_> = query.split('&').filter(is_short).collect();
        short = format!("{path}?{}", kept.join("&"));
        parts.extensions.insert(LongQuery(query.into()));
    }
    if short.len() > MAX_URI {
        return Err(too_long());
    }
    let mut uri = parts.uri.clone().into_parts();
    uri.path_and_query = Some(PathAndQuery::try_from(short).ok().ok_or_else(invalid)?);
    parts.uri = Uri::from_parts(uri).ok().ok_or_else(invalid)?;
    Ok(())
}

/// A request's query with all its parameters.
pub fn whole<'a>(uri: &'a Uri, extensions: &'a Extensions) -> &'a str {
    let long = extensions.get::<LongQuery>().map(|long| &*long.0);
    long.or(uri.query()).unwrap_or_default()
}

/// Whether the request's URI lacks some parameters.
pub(crate) fn is_long(extensions: &Extensions) -> bool {
    extensions.get::<LongQuery>().is_some()
}

/// Refuses a request that is to be forwarded with its URI, if that lacks some parameters.
pub(crate) fn check_forwardable(extensions: &Extensions) -> Result<(), Status> {
    if is_long(extensions) {
        return Err(too_long());
    }
    Ok(())
}

fn too_long() -> Status {
    let mut status = Status::bad_request(format!(
        "invalid URL: expected at most {MAX_URI} bytes, apart from the selectors or the command of a request that is not proxied"
    ));
    status.code = 414;
    status
}
