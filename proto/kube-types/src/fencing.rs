//! A node's report on its watchdog, and the encoding of both fencing annotations. `pintle-fencing` has the protocol.

use k8s_openapi::api::core::v1::Node;
use pintle_util::formats::{FENCING_REPORT, Format, Newer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The annotation with the leader's plan. Every Node has it while fencing is on.
pub const RECORD: &str = "pintle.io/fencing";
/// The annotation with the [`Report`].
pub const REPORT: &str = "pintle.io/fencing-report";

/// The agent's response to the leader's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// Random, from a boot of the machine or `pintle down` until the next.
    pub boot: u64,
    /// The kernel's boot ID. If the Node's status has another, an agent that knows no fencing has started since.
    #[serde(rename = "bootID")]
    pub boot_id: String,
    /// The node responds to the heartbeats of others.
    pub is_witness: bool,
    /// The timeout that the driver has set, if the watchdog is usable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
    /// The ticket of the plan that the node enforces.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ticket: Option<u64>,
    /// The node hears no witness of that plan, and asks the leader to end it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub asks_to_disarm: bool,
    /// Why the node cannot be armed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Decodes an annotation. An invalid one counts as missing.
pub fn decode<T: DeserializeOwned>(
    node: &Node,
    key: &str,
    format: Format,
) -> Result<Option<T>, Newer> {
    let annotations = node.metadata.annotations.as_ref();
    let Some(text) = annotations.and_then(|it| it.get(key)) else {
        return Ok(None);
    };
    format.check_json(text.as_bytes())?;
    Ok(serde_json::from_str(text).ok())
}

/// Adds the version as a field.
pub fn encode(mut fields: Value, format: Format) -> String {
    fields["format"] = format.version.into();
    fields.to_string()
}

impl Report {
    /// The report on a Node, if the current boot of its kernel wrote it. One of a newer version counts as missing, so the
    /// node is neither fenced nor a witness.
    pub fn of(node: &Node) -> Option<Self> {
        let boot_id = &node.status.as_ref()?.node_info.as_ref()?.boot_id;
        let report = decode(node, REPORT, FENCING_REPORT).ok()?;
        report.filter(|it: &Self| it.boot_id == *boot_id)
    }

    /// The value of [`REPORT`].
    pub fn encode(&self) -> String {
        encode(json!(self), FENCING_REPORT)
    }
}
