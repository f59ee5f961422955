//! `pintle net flows --follow`: a line for each connection, as the running instance tells of it.

use std::io::Write;
use std::path::Path;

use anyhow::Result;
use pintle_proto::admin::{Flow, FlowNews, FollowFlowsRequest};
use serde_json::json;

use super::{end, end_json, time};
use crate::admin;
use crate::flags::Output;
use crate::net::NetList;

/// Columns as wide as connections usually need them: they are printed as they come. Who has read this misses none.
const LINE_HEAD: &str = "TIME       EVENT     PROTOCOL   FROM → TO → ENDPOINT";

/// Prints connections from now on.
pub(super) async fn follow(list: &NetList, run_dir: &Path) -> Result<()> {
    let mut client = admin::connect_running(run_dir).await?;
    let news = client.follow_flows(FollowFlowsRequest {}).await;
    let mut news = news.map_err(admin::refused)?.into_inner();
    if list.output == Output::Text {
        writeln!(std::io::stdout(), "{LINE_HEAD}")?;
    }
    while let Some(news) = news.message().await.map_err(admin::refused)? {
        if let Some(line) = line(&news, list)? {
            writeln!(std::io::stdout(), "{line}")?;
        }
    }
    Ok(())
}

/// `None`: the filter's text is not in it. That of what was lost nobody knows.
fn line(news: &FlowNews, list: &NetList) -> Result<Option<String>> {
    let is_json = list.output == Output::Json;
    let Some(flow) = &news.flow else {
        return Ok(Some(if is_json {
            json!({"lost": news.lost}).to_string()
        } else {
            format!(
                "{} more events were lost: the event rate is too high",
                news.lost
            )
        }));
    };
    let words = words(flow);
    if !words.contains(list.filter.as_deref().unwrap_or_default()) {
        return Ok(None);
    }
    Ok(Some(if is_json {
        flow_json(flow).to_string()
    } else {
        format!("{}   {words}", time(flow.time_unix_ms)?)
    }))
}

/// The line but for the time.
fn words(flow: &Flow) -> String {
    let endpoint = flow.endpoint.as_ref();
    let endpoint = endpoint.map(|endpoint| format!(" → {}", end(Some(endpoint))));
    let reason = match &*flow.reason {
        "" => String::new(),
        reason => format!(": {reason}"),
    };
    format!(
        "{:<7}   {:<8}   {} → {}{}{reason}",
        flow.event,
        flow.protocol,
        end(flow.source.as_ref()),
        end(flow.destination.as_ref()),
        endpoint.unwrap_or_default(),
    )
}

fn flow_json(flow: &Flow) -> serde_json::Value {
    json!({
        "timeUnixMs": flow.time_unix_ms,
        "event": flow.event,
        "reason": flow.reason,
        "meaning": flow.meaning,
        "protocol": flow.protocol,
        "source": end_json(flow.source.as_ref()),
        "destination": end_json(flow.destination.as_ref()),
        "endpoint": flow.endpoint.as_ref().map(|endpoint| end_json(Some(endpoint))),
        "socket": flow.socket,
    })
}

#[cfg(test)]
mod tests {
    use pintle_proto::admin::FlowEnd;

    use super::*;

    fn list(filter: &str, output: Output) -> NetList {
        NetList {
            filter: Some(filter.to_owned()),
            output,
        }
    }

    fn named(address: &str, port: u32, name: &str) -> FlowEnd {
        FlowEnd {
            address: address.to_owned(),
            port,
            name: name.to_owned(),
        }
    }

    fn news() -> FlowNews {
        let flow = Flow {
            event: "opened".to_owned(),
            protocol: "TCP".to_owned(),
            source: Some(named("10.244.0.3", 0, "Pod d/client")),
            destination: Some(named("fd00:96::20", 80, "Service d/web")),
            endpoint: Some(named("10.244.0.2", 8080, "Pod d/web")),
            socket: 7,
            ..Flow::default()
        };
        FlowNews {
            flow: Some(flow),
            lost: 0,
        }
    }

    #[test]
    fn a_line_says_who_asks_for_what_and_where_that_is() {
        let line = line(&news(), &list("", Output::Text)).unwrap().unwrap();
        let (_time, words) = line.split_once("   ").unwrap();
        assert_eq!(
            words,
            "opened    TCP        10.244.0.3 (Pod d/client) → [fd00:96::20]:80 (Service d/web) → \
             10.244.0.2:8080 (Pod d/web)"
        );
    }

    #[test]
    fn a_refusal_of_the_node_ends_with_its_reason() {
        let flow = Flow {
            event: "refused".to_owned(),
            reason: "no-endpoints".to_owned(),
            protocol: "UDP".to_owned(),
            destination: Some(named("10.96.0.21", 53, "")),
            ..Flow::default()
        };
        let wanted = "refused   UDP        this node → 10.96.0.21:53: no-endpoints";
        assert_eq!(words(&flow), wanted);
    }

    #[test]
    fn a_filter_looks_at_names_and_addresses_but_not_at_the_time() {
        let is_shown = |filter, output| {
            let line = line(&news(), &list(filter, output)).unwrap();
            line.is_some()
        };
        for output in [Output::Text, Output::Json] {
            assert!(is_shown("d/client", output) && is_shown("10.244.0.2:8080", output));
            assert!(!is_shown("d/other", output) && !is_shown("00:00", output));
        }
        let lost = FlowNews {
            flow: None,
            lost: 9,
        };
        let lost = |output| line(&lost, &list("d/other", output)).unwrap().unwrap();
        assert!(lost(Output::Text).starts_with("9 more"));
        assert_eq!(lost(Output::Json), r#"{"lost":9}"#);
    }

    #[test]
    fn json_has_what_a_line_has_no_room_for() {
        let line = line(&news(), &list("", Output::Json)).unwrap().unwrap();
        let flow: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(flow["socket"], 7);
        assert_eq!(flow["endpoint"]["name"], "Pod d/web");
        assert_eq!(flow["destination"]["port"], 80);
    }
}
