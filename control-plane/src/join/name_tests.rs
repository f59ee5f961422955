//! Claims of node names, against a real API.

use std::net::SocketAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pintle_client::DeleteParams;
use pintle_pki::clock;
use pintle_session::node_keys::{ClaimError, NodeKeys, REGISTRATION, Servers};

use crate::testing::TestApi;

fn node(name: &str) -> Node {
    Node {
        metadata: ObjectMeta {
            name: Some(name.to_owned()),
            ..ObjectMeta::default()
        },
        ..Node::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_belongs_to_its_first_key_until_the_node_is_deleted() {
    let api = TestApi::start().await;
    let (client, keys) = (api.client(), api.node_keys());
    let now = clock::now();
    let (first, second) = ([1; 32], [2; 32]);
    keys.claim("a", &first, now).await.unwrap();
    keys.claim("a", &first, now).await.unwrap();
    let refused = keys.claim("a", &second, now).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Joining(_)), "{refused}");

    let stored = client.create(&node("a")).await.unwrap();
    keys.registered("a", stored.metadata.uid.as_deref().unwrap())
        .await
        .unwrap();
    let later = now + Duration::from_hours(1);
    let refused = keys.claim("a", &second, later).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Taken(_)), "{refused}");
    assert!(keys.admits("a", &first).await.unwrap());
    assert!(!keys.admits("a", &second).await.unwrap());

    // A deleted node's name is free at once, and the old machine is shut out.
    client
        .delete::<Node>(None, "a", &DeleteParams::default())
        .await
        .unwrap();
    keys.claim("a", &second, now).await.unwrap();
    assert!(keys.admits("a", &second).await.unwrap());
    assert!(!keys.admits("a", &first).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_kept_for_the_server_that_joins_until_its_agent_has_a_key() {
    let api = TestApi::start().await;
    let keys = api.node_keys();
    let now = clock::now();
    let (one, other) = ([192, 0, 2, 1], [192, 0, 2, 2]);
    let claim = |address: [u8; 4], later: Duration| {
        keys.claim_for_server("a", SocketAddr::from((address, 2380)), now + later)
    };
    claim(one, Duration::ZERO).await.unwrap();
    let refused = claim(other, Duration::ZERO).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Joining(_)), "{refused}");
    let refused = keys.claim("a", &[1; 32], now).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Joining(_)), "{refused}");

    // A join that was interrupted is repeated, and keeps the name as long again.
    claim(one, REGISTRATION).await.unwrap();
    let refused = claim(other, REGISTRATION).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Joining(_)), "{refused}");
    keys.seize("a", &[2; 32], now).await.unwrap();
    assert!(keys.admits("a", &[2; 32]).await.unwrap());
    assert!(!keys.admits("a", &[1; 32]).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_kept_as_long_as_the_server_that_joined_with_it_is_a_member() {
    let api = TestApi::start().await;
    let keys = api.node_keys();
    let now = clock::now();
    let address = SocketAddr::from(([192, 0, 2, 1], 2380));
    keys.claim_for_server("a", address, now).await.unwrap();
    let member = api.store().add_member(&address.to_string()).await.unwrap();
    let later = now + REGISTRATION * 10;
    let refused = keys.claim("a", &[1; 32], later).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Server(_)), "{refused}");
    api.store().remove_member(member).await.unwrap();
    keys.claim("a", &[1; 32], later).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_share_an_etcd_have_names_like_other_machines() {
    let api = TestApi::start().await;
    let server = |id: &str| NodeKeys::new(api.client(), Servers::Etcd(id.to_owned()));
    let (one, other) = (server("1"), server("2"));
    let now = clock::now();
    one.claim_own("a", true, now).await.unwrap();
    let refused = other.claim_own("a", true, now).await.unwrap_err();
    assert!(matches!(refused, ClaimError::Joining(_)), "{refused}");
    one.seize("a", &[1; 32], now).await.unwrap();
    let stored = api.client().create(&node("a")).await.unwrap();
    let uid = stored.metadata.uid.unwrap();
    one.registered("a", &uid).await.unwrap();

    // Neither its start nor its agent takes the name from the server that has it.
    let later = now + REGISTRATION;
    for is_new in [true, false] {
        let refused = other.claim_own("a", is_new, later).await.unwrap_err();
        assert!(matches!(refused, ClaimError::Taken(_)), "{refused}");
    }
    other.seize("a", &[2; 32], later).await.unwrap_err();
    assert!(one.admits("a", &[1; 32]).await.unwrap());
    // Which has it over a restart, with whatever key.
    one.claim_own("a", false, later).await.unwrap();
    one.seize("a", &[3; 32], later).await.unwrap();
    assert!(one.admits("a", &[3; 32]).await.unwrap());

    // Nor from an agent.
    api.client().create(&node("b")).await.unwrap();
    one.claim_own("b", true, now).await.unwrap_err();

    // A deleted node's name is free.
    let gone = api.client();
    gone.delete::<Node>(None, "a", &DeleteParams::default())
        .await
        .unwrap();
    other.claim_own("a", true, later).await.unwrap();
    one.seize("a", &[1; 32], later).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_join_that_never_came_to_a_node_frees_the_name() {
    let api = TestApi::start().await;
    let keys = api.node_keys();
    let now = clock::now();
    keys.claim("a", &[1; 32], now).await.unwrap();
    keys.claim("a", &[2; 32], now + REGISTRATION).await.unwrap();
    assert!(!keys.admits("a", &[1; 32]).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn both_keys_are_good_until_the_renewed_one_is_used() {
    let api = TestApi::start().await;
    let keys = api.node_keys();
    let (first, second) = ([1; 32], [2; 32]);
    keys.claim("a", &first, clock::now()).await.unwrap();
    keys.add("a", &first, &second).await.unwrap();
    assert!(keys.admits("a", &first).await.unwrap());
    assert!(keys.admits("a", &second).await.unwrap());
    assert!(!keys.admits("a", &first).await.unwrap());
    // A node without a record is a server's own.
    assert!(keys.admits("own", &first).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_was_lost_locks_no_node_out() {
    let api = TestApi::start().await;
    let keys = api.node_keys();
    let old = [0; 32];
    keys.claim("a", &old, clock::now()).await.unwrap();
    // The session goes on with the old key while certificates are renewed over it.
    for new in 1..20 {
        keys.add("a", &old, &[new; 32]).await.unwrap();
    }
    assert!(keys.admits("a", &old).await.unwrap());
    assert!(keys.admits("a", &[18; 32]).await.unwrap());
    assert!(!keys.admits("a", &[1; 32]).await.unwrap());
    assert!(keys.admits("a", &[19; 32]).await.unwrap());
    assert!(!keys.admits("a", &old).await.unwrap());
}
