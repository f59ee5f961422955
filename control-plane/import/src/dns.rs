//! Translates a Corefile, or the parts of one in k3s's `coredns-custom`, into the setting `dns`.

use std::net::{IpAddr, SocketAddr};

use pintle_kube_types::Object;
use pintle_kube_types::lookup::{at, entries, text};
use serde_json::{Value, json};

use crate::object::subject;
use crate::report::{Sheet, append};

/// Plugins that change no answer, or whose work is built in.
const NEUTRAL: [&str; 12] = [
    "errors",
    "log",
    "cache",
    "health",
    "ready",
    "loop",
    "reload",
    "loadbalance",
    "prometheus",
    "kubernetes",
    "import",
    "debug",
];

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
fn plugin(zone: &str, directive: &Directive<'_>, sheet: &mut Sheet) -> Option<()> {
    let mut rule = |list: &str, rule: Value| append(&mut sheet.cluster, &["dns", list], rule);
    match directive.words[..] {
        [first, ..] if NEUTRAL.contains(&first) => {}
        ["forward", ".", "/etc/resolv.conf"] if zone.is_empty() => {}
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
        ["hosts"] | ["hosts", "/etc/coredns/NodeHosts"] => {
            for entry in &directive.block {
                let (first, names) = entry.words.split_first()?;
                if first.parse::<IpAddr>().is_ok() {
                    rule("hosts", json!({"ip": first, "hostnames": names}));
                }
            }
        }
        ["rewrite", "name", from, to]
        | ["rewrite", "name", "exact", from, to]
        | ["rewrite", "stop", "name", from, to]
        | ["rewrite", "stop", "name", "exact", from, to] => {
            rule("rewrites", json!({"from": domain(from), "to": domain(to)}));
        }
        _ => return None,
    }
    Some(())
}

pub(crate) fn translate(map: &Object, sheet: &mut Sheet) {
    let (subject, before) = (subject(map), (sheet.cluster.clone(), sheet.server.clone()));
    for (file, content) in entries(at(map, "/data")) {
        let has_zones = file == "Corefile" || file.strip_suffix(".server").is_some();
        if !has_zones && file.strip_suffix(".override").is_none() {
            continue;
        }
        let Some(mut zones) = parse(text(content)) else {
            sheet.block(
                &subject,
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
            let names = server
                .words
                .iter()
                .map(|it| domain(it.trim_end_matches(',')));
            for (zone, directive) in
                names.flat_map(|zone| server.block.iter().map(move |it| (zone, it)))
            {
                if zone.contains(':') || plugin(zone, directive, sheet).is_none() {
                    let name = directive.words.first().unwrap_or(&"");
                    sheet.block(&subject, format!("the setting `dns` cannot express the `{name}` of {file}, which is left out"));
                }
            }
        }
    }
    if (&before.0, &before.1) != (&sheet.cluster, &sheet.server) {
        sheet.translated(&subject, "into the setting `dns`");
    }
}
