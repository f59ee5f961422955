//! Revocations hold: once its ServiceAccount or RoleBinding is deleted, no server accepts a token that worked before.
//! The request is a cached read, which an isolated server could serve on its own.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, ensure};
use pintle_lab::Request;
use serde_json::json;

use crate::chaos::client::{Client, NAMES, text};
use crate::chaos::lock;

const ACCOUNTS: &str = "/api/v1/namespaces/access/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/access/rolebindings";
const GUARDED: &str = "/api/v1/namespaces/access/configmaps?resourceVersion=0";
/// How long a server may decide from its cache.
const GRACE: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(crate) struct Observed {
    /// Names and tokens, before and after a server has accepted them.
    issued: Vec<(String, String)>,
    working: Vec<(String, String)>,
    /// Tokens in the order of their revocation.
    revoked: Vec<(Duration, String)>,
    uses: Vec<Use>,
}

#[derive(Debug)]
struct Use {
    revoked: Duration,
    sent: Duration,
    server: usize,
    code: u16,
}

/// Revokes a token that works, or else issues one.
pub(super) fn administer(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    let working = lock(observed).working.pop();
    if let Some((name, token)) = working {
        let collection = if fastrand::bool() { ACCOUNTS } else { BINDINGS };
        client.delete(&format!("{collection}/{name}"))?;
        lock(observed).revoked.push((client.now(), token));
        return Ok(());
    }
    let name = format!("user-{}", client.site.number());
    client.create(ACCOUNTS, &json!({"metadata": {"name": name}}))?;
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "reader"},
        "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": "access"}],
    });
    client.create(BINDINGS, &binding)?;
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let response = client.create(&format!("{ACCOUNTS}/{name}/token"), &request)?;
    lock(observed)
        .issued
        .push((name, text(&response["status"]["token"]).to_owned()));
    Ok(())
}

/// Tries a new token, the last ones whose revocation is due, and a random older one.
pub(super) fn use_tokens(observed: &Mutex<Observed>, client: &mut Client) -> Result<()> {
    client.drop_credentials();
    let (server, sent) = (client.server, client.now());
    let mut read = |token: &str| {
        let response = client.exchange(&Request::get(GUARDED).token(token));
        response.map(|(code, _)| code)
    };
    let issued = lock(observed).issued.pop();
    if let Some(grant) = issued
        && read(&grant.1)? == 200
    {
        lock(observed).working.push(grant);
    }
    let due = lock(observed)
        .revoked
        .partition_point(|it| it.0 + GRACE <= sent);
    for index in (due.saturating_sub(2)..due).chain(fastrand::choice(0..due)) {
        let (revoked, token) = lock(observed).revoked[index].clone();
        let code = read(&token)?;
        lock(observed).uses.push(Use {
            revoked,
            sent,
            server,
            code,
        });
    }
    Ok(())
}

pub(crate) fn is_exercised(observed: &Observed) -> bool {
    observed
        .uses
        .iter()
        .any(|it| matches!(it.code, 200 | 401 | 403))
}

pub(super) fn check(observed: &Observed) -> Result<String> {
    for Use {
        revoked,
        sent,
        server,
        code,
    } in &observed.uses
    {
        ensure!(
            *code != 200,
            "at {sent:.1?} {} accepted a token that was revoked at {revoked:.1?}",
            NAMES[*server]
        );
    }
    ensure!(
        is_exercised(observed),
        "observed no refusal of a revoked token"
    );
    Ok(format!(
        "{} revocations, {} later requests",
        observed.revoked.len(),
        observed.uses.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::assert_fails;
    use super::*;

    #[test]
    fn an_accepted_token_fails() {
        let with = |codes: [u16; 2]| {
            let uses = codes.map(|code| Use {
                revoked: Duration::ZERO,
                sent: GRACE,
                server: 1,
                code,
            });
            check(&Observed {
                uses: uses.into(),
                ..Observed::default()
            })
        };
        with([403, 503]).unwrap();
        assert_fails(with([401, 200]), "server2 accepted");
        assert_fails(with([503, 503]), "observed no");
    }
}
