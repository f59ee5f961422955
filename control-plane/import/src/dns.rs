//! Translates a Corefile, or the parts of one in k3s's `coredns-custom`, into the setting `dns`.

use std::net::{IpAddr, SocketAddr};

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, text};
use serde_json::{Value, json};

use crate::keys::COREDNS;
use crate::object::subject;
use crate::report::{Sheet, append};

/// A line and, if it opens a block, the lines in that.
#[derive(Default)]
struct Directive<'a> {
    words: Vec<&'a str>,
    block: Vec<Directive<'a>>,
}

/// `None` if the braces do not match, or nest too deeply.
fn parse(source: &str) -> Option<Vec<Directive<'_>>> {
    let mut open = vec![Directive::default()];
    for line in source.lines() {
        let mut words = Vec::new();
        let code = line.split('#').next().unwrap_or_default();
        for word in code.split_whitespace().chain(["\n"]) {
            if !matches!(word, "{" | "}" | "\n") {
                words.push(word);
                continue;
            }
            let directive = Directive {
                words: std::mem::take(&mut words),
                block: Vec::new(),
            };
            if word == "{" {
                (open.len() < 8).then(|| open.push(directive))?;
            } else if !directive.words.is_empty() {
                open.last_mut()?.block.push(directive);
            }
            if word == "}" {
                let closed = open.pop()?;
                open.last_mut()?.block.push(closed);
            }
        }
    }
    open.pop().filter(|_| open.is_empty()).map(|it| it.block)
}

fn domain(word: &str) -> &str {
    let word = word.strip_prefix("dns://").unwrap_or(word);
    word.strip_suffix(":53")
        .unwrap_or(word)
        .trim_end_matches('.')
}

fn nameservers(words: &[&str]) -> Option<Vec<String>> {
    let one = |word: &&str| {
        let with_default_port = || Some(SocketAddr::new(word.parse().ok()?, 53));
        word.parse()
            .ok()
            .or_else(with_default_port)
            .map(|it: SocketAddr| it.to_string())
    };
    words
        .iter()
        .map(one)
        .collect::<Option<Vec<_>>>()
        .filter(|it| !it.is_empty())
}

/// Translates one directive of a zone, which is empty for the root. `None` if Pintle has no such rule.
fn plugin(zone: &str, directive: &Directive<'_>, map: &Object, sheet: &mut Sheet) -> Option<()> {
    let mut rule = |list: &str, rule: Value| append(&mut sheet.cluster, &["dns", list], rule);
    match directive.words[..] {
        ["forward", ".", "/etc/resolv.conf"] if zone.is_empty() => return Some(()),
        ["forward", ".", ref servers @ ..] if zone.is_empty() => {
            for server in nameservers(servers)? {
                append(&mut sheet.server, &["dns", "upstreams"], server.into());
            }
        }
        ["forward", from, ref servers @ ..] => {
            let domain = if from == "." { zone } else { domain(from) };
            rule(
                "stubDomains",
                json!({"domain": domain, "nameservers": nameservers(servers)?}),
            );
        }
        ["hosts", ref file @ ..] if matches!(file, [] | ["/etc/coredns/NodeHosts"]) => {
            // k3s's own Corefile names this file, but `coredns-custom` does not have it.
            let nodes = file
                .first()
                .map_or("", |_| text(at(map, "/data/NodeHosts")));
            let nodes = nodes.lines().map(|line| line.split_whitespace().collect());
            let inline = directive.block.iter().map(|entry| entry.words.clone());
            for words in nodes.chain(inline) {
                if let [first, names @ ..] = &words[..]
                    && first.parse::<IpAddr>().is_ok()
                {
                    rule("hosts", json!({"ip": first, "hostnames": names}));
                }
            }
        }
        ["kubernetes", own, ..]
            if !matches!(domain(own), "cluster.local" | "in-addr.arpa" | "ip6.arpa") =>
        {
            sheet.set_server(&subject(map), "clusterDomain", domain(own).into());
            return Some(());
        }
        ["rewrite", "name", from, to]
        | ["rewrite", "name", "exact", from, to]
        | ["rewrite", "stop", "name", from, to]
        | ["rewrite", "stop", "name", "exact", from, to] => {
            rule("rewrites", json!({"from": domain(from), "to": domain(to)}));
        }
        _ => return None,
    }
    sheet.translated(&subject(map), "into the setting `dns`");
    Some(())
}

/// Reports a plugin that is not translated, and the options of any.
fn judge(zone: &str, directive: &Directive<'_>, map: &Object, sheet: &mut Sheet) {
    let report = |key: &str, rest: &[&str], sheet: &mut Sheet| {
        // A waiver of the ConfigMap covers each of its keys.
        let own = subject(map);
        let subject = if sheet.choices.waives(&own) {
            own
        } else {
            format!("{own}/{key}")
        };
        COREDNS.judge(&subject, key, &rest.join(" "), sheet);
    };
    let Some((name, rest)) = directive.words.split_first() else {
        return;
    };
    if zone.contains(':') {
        return report(zone, &[], sheet);
    }
    if plugin(zone, directive, map, sheet).is_none() {
        report(name, rest, sheet);
    }
    for (option, rest) in directive
        .block
        .iter()
        .filter_map(|line| line.words.split_first())
    {
        if option.parse::<IpAddr>().is_err() {
            report(&format!("{name}/{option}"), rest, sheet);
        }
    }
}

pub(crate) fn translate(map: &Object, sheet: &mut Sheet) {
    for (file, content) in entries(at(map, "/data")) {
        let has_zones = file == "Corefile" || file.strip_suffix(".server").is_some();
        if !has_zones && file.strip_suffix(".override").is_none() {
            continue;
        }
        let Some(mut zones) = parse(text(content)) else {
            sheet.block(
                &subject(map),
                format!("the braces of {file} do not match, so its DNS rules are left out"),
            );
            continue;
        };
        if !has_zones {
            zones = vec![Directive {
                words: vec!["."],
                block: zones,
            }];
        }
        for server in &zones {
            if server.block.is_empty() {
                judge("", server, map, sheet);
            }
            for zone in server
                .words
                .iter()
                .map(|word| domain(word.trim_end_matches(',')))
            {
                for directive in &server.block {
                    judge(zone, directive, map, sheet);
                }
            }
        }
    }
}
