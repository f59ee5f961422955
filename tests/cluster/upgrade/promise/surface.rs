//! What programs can rely on in one build, and its comparison with another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use regex::Regex;
use serde::Deserialize;
use serde_json::{Value, json};

/// Something that a build has or lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// A command, alias, flag, flag value or environment variable.
    Usage,
    Field,
    Metric,
    Label,
    Route,
    Method,
}

#[derive(Default)]
pub(super) struct Surface {
    /// Each name with its types, which are none if it has no type or was only seen as `null`.
    names: BTreeMap<(Kind, String), BTreeSet<String>>,
    exits: BTreeMap<String, i32>,
    /// The commands that offer JSON, and whether the script has made them print any.
    json_commands: BTreeMap<Vec<String>, bool>,
}

/// An entry of `accepted.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Accepted {
    /// The release's wrong result, or why the script cannot run a command.
    because: String,
    /// As the test prints them.
    differences: Vec<String>,
}

/// An entry of `removed.yaml`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Removal {
    /// What users gain by it.
    gain: String,
    /// Regular expressions, each for the whole of a name that the test prints as gone.
    gone: Vec<String>,
}

impl Surface {
    pub(super) fn add(&mut self, kind: Kind, name: String) {
        self.names.entry((kind, name)).or_default();
    }

    pub(super) fn add_typed(&mut self, kind: Kind, name: String, type_: &str) {
        let types = self.names.entry((kind, name)).or_default();
        types.insert(type_.to_owned());
    }

    pub(super) fn exit(&mut self, command: String, code: i32) {
        assert!(!self.exits.contains_key(&command), "{command} is repeated");
        self.exits.insert(command, code);
    }

    pub(super) fn offers_json(&mut self, command: &[&str]) {
        let command = command.iter().map(ToString::to_string).collect();
        self.json_commands.insert(command, false);
    }

    /// Records a command's JSON. Runs with the same subcommand and flags share their fields.
    pub(super) fn output(&mut self, words: &[&str], document: &Value) {
        let mut commands = self.json_commands.iter_mut();
        let (command, has_printed) = commands
            .find(|(command, _)| command.iter().eq(words.iter().take(command.len())))
            .unwrap_or_else(|| panic!("the help of {words:?} offers no JSON"));
        *has_printed = true;
        // With this flag, this build does what the release does without it.
        let flags = (words.iter()).filter(|word| word.starts_with('-') && **word != "--plaintext");
        let form: Vec<_> = words[..command.len()]
            .iter()
            .chain(flags)
            .copied()
            .collect();
        self.fields(&format!("`{} json` ", form.join(" ")), document);
    }

    /// Records the type of `value` under the name `path`, and so on for all that it contains.
    pub(super) fn fields(&mut self, path: &str, value: &Value) {
        let type_ = match value {
            Value::Null => return self.add(Kind::Field, path.to_owned()),
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(items) => {
                for item in items {
                    self.fields(&format!("{path}[]"), item);
                }
                "array"
            }
            Value::Object(members) => {
                // Its keys repeat those of the object, for each writer that happened to touch them.
                for (key, member) in members.iter().filter(|(key, _)| *key != "fieldsV1") {
                    self.fields(&format!("{path}.{key}"), member);
                }
                "object"
            }
        };
        self.add_typed(Kind::Field, path.to_owned(), type_);
    }

    /// Records the families, series and labels of a page in Prometheus' text format.
    pub(super) fn metrics(&mut self, page: &str, text: &str) {
        let label = Regex::new(r#"(\w+)="(?:[^"\\]|\\.)*""#).unwrap();
        for line in text.lines().filter(|line| !line.is_empty()) {
            if let Some(family) = line.strip_prefix("# TYPE ") {
                let (name, type_) = family.split_once(' ').expect(line);
                self.add_typed(Kind::Metric, format!("{page} {name}"), type_);
            } else if !line.starts_with('#') {
                let (name, rest) = line.split_once(['{', ' ']).expect(line);
                self.add(Kind::Metric, format!("{page} {name}"));
                for found in label.captures_iter(rest) {
                    self.add(Kind::Label, format!("{page} {name}{{{}}}", &found[1]));
                }
            }
        }
    }

    /// What a `later` build has lost or changed, and the JSON of this one that was not compared.
    pub(super) fn differences(&self, later: &Self) -> Vec<String> {
        let mut found = Vec::new();
        for (key @ (kind, name), types) in &self.names {
            match later.names.get(key) {
                None => found.push(format!("{kind:?} {name} is gone")),
                Some(now) if !types.is_empty() && now != types => {
                    found.push(format!("{kind:?} {name} was {types:?}, and is {now:?}"));
                }
                Some(_) => {}
            }
        }
        for (command, code) in &self.exits {
            let now = later.exits[command];
            // A usage error of the release is a new command; the script has this build's code.
            if now != *code && *code != 2 {
                found.push(format!("{command} exited with {code}, now {now}"));
            }
        }
        for (command, _) in self.json_commands.iter().filter(|(_, printed)| !**printed) {
            found.push(format!(
                "the script gets no JSON of `{}`",
                command.join(" ")
            ));
        }
        found
    }
}

impl fmt::Display for Surface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<Kind, usize>::new();
        for (kind, _) in self.names.keys() {
            *counts.entry(*kind).or_default() += 1;
        }
        write!(f, "{} exit codes, {counts:?}", self.exits.len())
    }
}

/// The differences that no entry explains, and the entries that explain none.
pub(super) fn unaccepted(mut differences: Vec<String>, accepted: &[Accepted]) -> Vec<String> {
    let mut stale = Vec::new();
    for entry in accepted.iter().filter(|entry| !entry.because.is_empty()) {
        for listed in &entry.differences {
            match differences.iter().position(|found| found == listed) {
                Some(position) => drop(differences.remove(position)),
                None => stale.push(format!("accepted, but not observed: {listed}")),
            }
        }
    }
    differences.extend(stale);
    differences
}

/// The differences that are no accepted removal, and the patterns that match no difference.
pub(super) fn unremoved(mut differences: Vec<String>, removals: &[Removal]) -> Vec<String> {
    let mut stale = Vec::new();
    for removal in removals.iter().filter(|removal| !removal.gain.is_empty()) {
        for pattern in &removal.gone {
            let gone = Regex::new(&format!("^(?:{pattern}) is gone$")).unwrap();
            let count = differences.len();
            differences.retain(|found| !gone.is_match(found));
            if differences.len() == count {
                stale.push(format!("accepted as removed, but not observed: {pattern}"));
            }
        }
    }
    differences.extend(stale);
    differences
}

#[test]
fn a_removal_needs_a_gain_and_a_match_and_covers_no_change() {
    let found = [
        "Route GET /a/b is gone",
        "Route GET /a/c is gone",
        r#"Route GET /a/d was {"A"}, and is {"B"}"#,
    ];
    let removing = |gain: &str, pattern: &str| {
        let removal = Removal {
            gain: gain.to_owned(),
            gone: vec![pattern.to_owned()],
        };
        unremoved(found.map(str::to_owned).to_vec(), &[removal])
    };
    assert_eq!(removing("portability", "Route GET /a/.*"), [found[2]]);
    assert_eq!(removing("", "Route GET /a/.*"), found);
    let stale = "accepted as removed, but not observed: Route GET /a";
    assert_eq!(
        removing("portability", "Route GET /a"),
        [found[0], found[1], found[2], stale]
    );
}

#[test]
fn only_additions_and_listed_differences_pass() {
    let build = |status: Value, series: &str, route: &str, code| {
        let mut surface = Surface::default();
        surface.offers_json(&["status"]);
        surface.output(&["status", "-o", "json"], &status);
        surface.metrics("/metrics", &format!("# TYPE up gauge\n{series} 1\n"));
        surface.add(Kind::Route, route.to_owned());
        surface.exit("`status`".to_owned(), code);
        surface
    };
    let status = json!({"pods": [{"name": "a", "restarts": 1}], "hint": null, "node": "n"});
    let mut released = build(status, r#"up{job="a,b=\"c\"",node="n"}"#, "GET /a", 0);

    let status = json!({"pods": [{"name": "b", "restarts": 2, "ip": ""}], "hint": "", "node": ""});
    let mut extended = build(status, r#"up{node="",zone="",job=""}"#, "GET /a", 0);
    extended.add(Kind::Route, "GET /b".to_owned());
    assert_eq!(released.differences(&extended), [""; 0]);

    let status = json!({"pods": [{"restarts": "1"}], "hint": null, "node": null});
    let broken = build(status, r#"up{job="node=\"n\""}"#, "GET /b", 3);
    released.offers_json(&["net", "flows"]);
    let expected = [
        r#"Field `status -o json` .node was {"string"}, and is {}"#,
        "Field `status -o json` .pods[].name is gone",
        r#"Field `status -o json` .pods[].restarts was {"integer"}, and is {"string"}"#,
        "Label /metrics up{node} is gone",
        "Route GET /a is gone",
        "`status` exited with 0, now 3",
        "the script gets no JSON of `net flows`",
    ];
    assert_eq!(unaccepted(released.differences(&broken), &[]), expected);

    let accepting = |because: &str, difference: &str| {
        let entry = Accepted {
            because: because.to_owned(),
            differences: vec![difference.to_owned()],
        };
        unaccepted(vec![expected[5].to_owned()], &[entry])
    };
    assert_eq!(accepting("a failed check passed", expected[5]), [""; 0]);
    assert_eq!(accepting("", expected[5]), [expected[5]]);
    assert_eq!(
        accepting("a failed check passed", "another"),
        [expected[5], "accepted, but not observed: another"]
    );
}
