//! The `audit.k8s.io/v1` Event, and what a request contributes to it before it is served.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ::http::request::Parts;
use pintle_client::user::UserInfo;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::PeerAddress;
use super::policy::{API_VERSION, Level, Stage};
use crate::access::Access;
use crate::request::long_query;

/// Longer headers are cut.
const MAX_HEADER_BYTES: usize = 1024;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Event {
    kind: &'static str,
    api_version: &'static str,
    level: Level,
    #[serde(rename = "auditID")]
    pub(super) audit_id: String,
    pub(super) stage: Stage,
    #[serde(rename = "requestURI")]
    pub(super) request_uri: String,
    verb: String,
    user: User,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) impersonated_user: Option<User>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) authentication_metadata: Option<Value>,
    #[serde(rename = "sourceIPs", skip_serializing_if = "Vec::is_empty")]
    source_ips: Vec<IpAddr>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) user_agent: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) object_ref: Option<ObjectRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_status: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) request_object: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) response_object: Option<Box<RawValue>>,
    request_received_timestamp: String,
    pub(super) stage_timestamp: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Serialize)]
pub(super) struct User {
    #[serde(skip_serializing_if = "String::is_empty")]
    username: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    uid: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    groups: Vec<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    extra: BTreeMap<String, Vec<String>>,
}

impl From<&UserInfo> for User {
    fn from(user: &UserInfo) -> Self {
        Self {
            username: user.name.clone(),
            uid: user.uid.clone(),
            groups: user.groups.clone(),
            extra: user.extra.clone(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ObjectRef {
    resource: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) uid: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    api_group: String,
    api_version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) resource_version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    subresource: Option<String>,
}

impl Event {
    pub(super) fn new(access: &Access<'_>, level: Level, now: String) -> Self {
        Self {
            kind: "Event",
            api_version: API_VERSION,
            level,
            audit_id: String::new(),
            stage: Stage::RequestReceived,
            request_uri: String::new(),
            verb: access.verb.to_owned(),
            user: access.user.into(),
            impersonated_user: None,
            authentication_metadata: None,
            source_ips: Vec::new(),
            user_agent: String::new(),
            object_ref: access.path.is_none().then(|| ObjectRef {
                resource: access.resource.to_owned(),
                namespace: access.namespace.map(str::to_owned),
                name: access.name.map(str::to_owned),
                uid: None,
                api_group: access.group.to_owned(),
                api_version: access.version.to_owned(),
                resource_version: None,
                subresource: access.subresource.map(str::to_owned),
            }),
            response_status: None,
            request_object: None,
            response_object: None,
            request_received_timestamp: now,
            stage_timestamp: String::new(),
            annotations: BTreeMap::new(),
        }
    }

    /// Adds the URI, the headers and the source of an HTTP request.
    pub(super) fn describe(&mut self, parts: &Parts) {
        let header = |name: &str| {
            let value = parts.headers.get(name).map_or(&[][..], |it| it.as_bytes());
            match value.split_at_checked(MAX_HEADER_BYTES) {
                Some((head, [_, ..])) => format!("{}...TRUNCATED", String::from_utf8_lossy(head)),
                _ => String::from_utf8_lossy(value).into_owned(),
            }
        };
        let uri = parts.uri.path_and_query();
        self.request_uri = if long_query::is_long(&parts.extensions) {
            let query = long_query::whole(&parts.uri, &parts.extensions);
            format!("{}?{query}", parts.uri.path())
        } else {
            uri.map_or_default(ToString::to_string)
        };
        self.audit_id = header(super::ID.as_str());
        self.user_agent = header("user-agent");
        // Only the last address is not the client's own claim.
        let forwarded = header("x-forwarded-for");
        let forwarded = forwarded.split(',').filter_map(|ip| ip.trim().parse().ok());
        let ips = &mut self.source_ips;
        ips.extend(forwarded.collect::<Vec<IpAddr>>());
        let real = header("x-real-ip").parse::<IpAddr>().ok();
        ips.extend(real.filter(|ip| !ips.contains(ip)));
        let peer = parts.extensions.get::<PeerAddress>();
        let peer = peer.map(|peer| peer.0.to_canonical());
        ips.extend(peer.filter(|ip| ips.last() != Some(ip)));
    }

    pub(super) fn succeed(&mut self, code: u16) {
        self.response_status = Some(json!({"metadata": {}, "code": code}));
    }

    /// Sets the response to a `Status`, given as JSON.
    pub(super) fn fail(&mut self, status: &[u8]) {
        self.response_status = serde_json::from_slice(status).ok();
        // The message of an invalid Secret may quote its data.
        let is_secret = |it: &ObjectRef| it.api_group.is_empty() && it.resource == "secrets";
        let hides_data =
            self.level < Level::Request && self.object_ref.as_ref().is_some_and(is_secret);
        if let Some(Value::Object(fields)) = &mut self.response_status {
            fields.retain(|name, _| match name.as_str() {
                "kind" | "apiVersion" => false,
                "message" | "details" => !hides_data,
                _ => true,
            });
        }
        if self.level == Level::RequestResponse && self.object_ref.is_some() {
            self.response_object = serde_json::from_slice(status).ok();
        }
    }
}
