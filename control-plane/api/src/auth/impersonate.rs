//! User impersonation: the `Impersonate-*` headers replace the authenticated user.
//!
//! Runs between authentication and authorization. The requester needs the `impersonate` verb on
//! every part of the new identity, or the verbs of a [`constrained`] mode, and keeps none of its own permissions. See
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#user-impersonation>.

use ::http::{HeaderMap, HeaderValue};
use pintle_kube_types::names;
use pintle_kube_types::status::Status;
use pintle_util::percent::percent_decode;

use super::authenticate::{GROUP_UNAUTHENTICATED, USER_ANONYMOUS};
use super::{GROUP_AUTHENTICATED, GROUP_SERVICE_ACCOUNTS, SERVICE_ACCOUNT_PREFIX};
use crate::access::Access;
use crate::auth::UserInfo;
use crate::auth::authorize::Authorizers;

mod constrained;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
const EXTRA_PREFIX: &str = "impersonate-extra-";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// Whether a request has any impersonation header.
pub fn is_requested(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| {
        matches!(name.as_str(), USER | GROUP | UID) || name.as_str().starts_with(EXTRA_PREFIX)
    })
}

/// The user that a request runs as: the impersonated one, or else the requester.
pub(crate) async fn effective_user(
    authorizers: &Authorizers,
    request: Access<'_>,
    headers: &HeaderMap,
) -> Result<UserInfo, Status> {
    let mut user = parse(headers)?;
    if user == UserInfo::default() {
        return Ok(request.user.clone());
    }
    if user.name.is_empty() {
        return Err(Status::bad_request(
            "requested groups, a UID or extra fields without impersonating a user",
        ));
    }
    // A node gets its group only in a constrained mode. Otherwise the usual case comes first: a refusal costs a
    // linearizable read.
    let mut mode = None;
    let is_node = constrained::node_name(&user).is_some();
    if is_node {
        mode = constrained::allowed(authorizers, request, &user).await;
    }
    if mode.is_none() {
        let mut unconstrained = Ok(());
        for access in subjects(request.user, &user) {
            unconstrained = authorizers.check(&access).await;
            if unconstrained.is_err() {
                break;
            }
        }
        if unconstrained.is_err() && !is_node {
            mode = constrained::allowed(authorizers, request, &user).await;
        }
        if mode.is_none() {
            unconstrained?;
        }
    } else {
        user.groups.push(super::GROUP_NODES.to_owned());
    }
    add_implied_groups(&mut user);
    crate::audit::impersonated(&user, mode.map(|it| format!("impersonate:{it}")));
    Ok(user)
}

fn parse(headers: &HeaderMap) -> Result<UserInfo, Status> {
    let text = |value: &HeaderValue| {
        String::from_utf8(value.as_bytes().to_vec())
            .map_err(|_error| Status::bad_request("invalid impersonation header: expected UTF-8"))
    };
    let first = |name: &str| headers.get(name).map_or(Ok(String::new()), text);
    let mut user = UserInfo {
        name: first(USER)?,
        uid: first(UID)?,
        ..UserInfo::default()
    };
    for (name, value) in headers {
        if name == GROUP {
            user.groups.push(text(value)?);
        } else if let Some(key) = name.as_str().strip_prefix(EXTRA_PREFIX) {
            let values = user.extra.entry(percent_decode(key)).or_default();
            values.push(text(value)?);
        }
    }
    Ok(user)
}

/// The namespace and name in a service account's user name.
fn service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user.strip_prefix(SERVICE_ACCOUNT_PREFIX)?.split_once(':')?;
    (names::dns1123_label(namespace).is_empty() && names::dns1123_subdomain(name).is_empty())
        .then_some((namespace, name))
}

/// Each part of an identity, as the resource on which `impersonate` is authorized.
fn subjects<'a>(requester: &'a UserInfo, user: &'a UserInfo) -> Vec<Access<'a>> {
    let subject = |group, resource, name: &'a str| Access {
        name: Some(name),
        ..Access::resource(requester, "impersonate", group, resource)
    };
    let mut all = vec![match service_account(&user.name) {
        Some((namespace, name)) => Access {
            namespace: Some(namespace),
            ..subject("", "serviceaccounts", name)
        },
        None => subject("", "users", &user.name),
    }];
    all.extend(user.groups.iter().map(|name| subject("", "groups", name)));
    for (key, values) in &user.extra {
        all.extend(values.iter().map(|value| Access {
            subresource: Some(key),
            ..subject(AUTHENTICATION, "userextras", value)
        }));
    }
    if !user.uid.is_empty() {
        all.push(subject(AUTHENTICATION, "uids", &user.uid));
    }
    all
}

fn add_implied_groups(user: &mut UserInfo) {
    if user.groups.is_empty()
        && let Some((namespace, _)) = service_account(&user.name)
    {
        user.groups = vec![
            GROUP_SERVICE_ACCOUNTS.to_owned(),
            format!("{GROUP_SERVICE_ACCOUNTS}:{namespace}"),
        ];
    }
    let implied = if user.name == USER_ANONYMOUS {
        GROUP_UNAUTHENTICATED
    } else {
        GROUP_AUTHENTICATED
    };
    if !user.in_group(implied) && !user.in_group(GROUP_UNAUTHENTICATED) {
        user.groups.push(implied.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    use crate::auth::authorize::Masters;

    fn resolve(requester: &UserInfo, pairs: &[(&'static str, &str)]) -> Result<UserInfo, Status> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        let chain = Authorizers::new(vec![Arc::new(Masters)]);
        let request = Access::path(requester, "get", "/api");
        futures_util::FutureExt::now_or_never(effective_user(&chain, request, &headers)).unwrap()
    }

    #[test]
    fn every_header_becomes_part_of_the_user_and_is_authorized() {
        let extra = "impersonate-extra-acme.com%2fteam";
        let headers = [
            (USER, "zoë"),
            (GROUP, "a"),
            (UID, "7"),
            (extra, "x"),
            (extra, "y"),
        ];
        let user = resolve(&UserInfo::apiserver(), &headers).unwrap();
        assert_eq!(user.extra["acme.com/team"], ["x", "y"]);
        let asked: Vec<_> = subjects(&user, &user)
            .iter()
            .map(|s| (s.resource, s.name.unwrap()))
            .collect();
        assert_eq!(
            asked,
            [
                ("users", "zoë"),
                ("groups", "a"),
                ("groups", GROUP_AUTHENTICATED),
                ("userextras", "x"),
                ("userextras", "y"),
                ("uids", "7")
            ]
        );
    }

    #[test]
    fn groups_are_implied_as_in_kubernetes() {
        let groups = |pairs: &[_]| resolve(&UserInfo::apiserver(), pairs).unwrap().groups;
        let account = (USER, "system:serviceaccount:ns:app");
        assert_eq!(
            groups(&[account]),
            [
                GROUP_SERVICE_ACCOUNTS,
                "system:serviceaccounts:ns",
                GROUP_AUTHENTICATED
            ]
        );
        assert_eq!(groups(&[account, (GROUP, "a")]), ["a", GROUP_AUTHENTICATED]);
        assert_eq!(
            groups(&[(USER, "system:serviceaccount:a:b:c")]),
            [GROUP_AUTHENTICATED]
        );
        assert_eq!(groups(&[(USER, USER_ANONYMOUS)]), [GROUP_UNAUTHENTICATED]);
        assert_eq!(
            groups(&[(USER, "a"), (GROUP, GROUP_UNAUTHENTICATED)]),
            [GROUP_UNAUTHENTICATED]
        );
    }
}
