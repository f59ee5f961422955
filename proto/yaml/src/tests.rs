//! What each dialect means, how errors read, and the limits from both sides.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::limits::{
    Limit, MAX_COPIED_BYTES, MAX_DEPTH, MAX_NODES, NODE_BYTES, check, check_nodes,
};
use crate::{Dialect, Error, Spanned, document, documents, from_str, to_string};

const DIALECTS: [Dialect; 4] = [
    Dialect::Config,
    Dialect::ConfigPart,
    Dialect::Manifest,
    Dialect::Request,
];

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Settings {
    name: Option<String>,
    port: u16,
    nice: i8,
    ratio: f32,
    on: bool,
    address: Option<IpAddr>,
    labels: BTreeMap<String, String>,
    modes: Vec<Mode>,
    pair: (char, Id),
}

#[derive(Debug, Default, PartialEq, Deserialize)]
struct Id(u64);

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Off,
    Only(String),
    Range(u8, u8),
    Peer { host: String },
}

fn value(text: &str) -> Value {
    document(text, Dialect::Manifest).unwrap()
}

fn repeat(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect()
}

fn exceeded(text: &str) -> Option<Limit> {
    check(text).err().map(|exceeded| exceeded.limit)
}

#[test]
fn a_scalar_is_read_as_the_type_that_is_expected() {
    let text = "name: no\nport: 0x50\non: yes\nlabels: {a: 1.10, b: 010, 7: true, c: 1e3}";
    let labels = [("a", "1.10"), ("b", "010"), ("7", "true"), ("c", "1e3")];
    let expected = Settings {
        name: Some("no".to_owned()),
        port: 80,
        on: true,
        labels: (labels.map(|(key, value)| (key.to_owned(), value.to_owned()))).into(),
        ..Settings::default()
    };
    assert_eq!(from_str::<Settings>(text).unwrap(), expected);
}

#[test]
fn the_dialects_differ_in_octal_numbers_and_repeated_keys() {
    let text = "[0644, 0o17, 0x1f, 1_000, 1.0, no, On, ~, '', 1.2.3]";
    for dialect in DIALECTS {
        let mode = match dialect {
            Dialect::Config | Dialect::ConfigPart => json!(644.0),
            Dialect::Manifest | Dialect::Request => json!(420),
        };
        let expected = json!([mode, 15, 31, 1000, 1.0, false, true, null, "", "1.2.3"]);
        assert_eq!(document::<Value>(text, dialect).unwrap(), expected);

        let repeated = document::<Value>("a: 1\na: 2", dialect).map_err(|error| error.to_string());
        let expected = match dialect {
            Dialect::Request => Ok(json!({"a": 2})),
            Dialect::Config | Dialect::ConfigPart | Dialect::Manifest => {
                Err("duplicate mapping key `a` is not allowed here at line 2, column 1".to_owned())
            }
        };
        assert_eq!(repeated, expected);

        let merged = "[&x {a: 1, b: 1}, &z {b: 2, c: 2}, {a: 0, <<: [*x, *z]}]";
        let merged = document::<Value>(merged, dialect).unwrap();
        assert_eq!(merged[2], json!({"a": 0, "b": 1, "c": 2}));
    }
}

/// Neither the limits nor the skipping of empty documents changes how a single document is read.
#[test]
fn values_and_errors_are_those_of_the_parser_itself() {
    for text in [
        "",
        "# nothing\n---\n",
        "\u{feff}name: a\r\nport: 1\r\n",
        "name: 0644\nport: 0644",
        "name: ~\nnice: -010",
        "name: |\n  two\n  lines",
        "name: !!binary aGk=",
        "name: [a]",
        "port: 65536",
        "port: '80'",
        "port: 1.0",
        "port:",
        "nice: -128\nratio: 0.1",
        "ratio: .inf",
        "on: 1",
        "on: 'off'",
        "address: ::1",
        "\n\naddress: 1.2.3",
        "labels:",
        "labels: {a: }",
        "labels: {a: b, a: c}",
        "labels: {1: a, 0x1: b}",
        "labels: &l {a: b}\nname: *l",
        "<<: {name: a, port: 1}\nport: 2",
        "name: &n a\n<<: {nmae: *n}",
        "name: *missing",
        "labels: &l {a: *l}",
        "modes: [off, {only: 1}, {range: [1, 2]}, {peer: {host: h}}, !only x]",
        "modes:\n- off\n- of",
        "modes:\n- peer: {}",
        "modes:\n- range: [1]",
        "modes: [only]",
        "pair: [x, 7]",
        "pair: [xy, 7]",
        "pair: [x, 7, 8]",
        "port: 1\nprot: 2",
        "port: 1\nport: 2",
        "port: 1\n---\nport: 2",
        "port: 1\n\tname: a",
        "- a",
    ] {
        for dialect in DIALECTS {
            let is_config = matches!(dialect, Dialect::Config | Dialect::ConfigPart);
            let options = serde_saphyr::options! {
                legacy_octal_numbers: !is_config,
                with_snippet: is_config,
                duplicate_keys: if dialect == Dialect::Request {
                    serde_saphyr::DuplicateKeyPolicy::PassThrough
                } else {
                    serde_saphyr::DuplicateKeyPolicy::Error
                },
            };
            let expected =
                serde_saphyr::from_str_with_options::<Settings>(text, options).map_err(|error| {
                    error
                        .without_snippet()
                        .render_with_formatter(&serde_saphyr::UserMessageFormatter)
                });
            let read = document(text, dialect).map_err(|error| error.to_string());
            assert_eq!(read, expected, "{text:?} as {dialect:?}");
        }
    }
}

#[test]
fn an_error_has_its_position_and_quotes_other_lines_only_on_request() {
    let error = from_str::<Settings>("name: secret\nprot: 1\n").unwrap_err();
    assert_eq!(error.redacted(), "invalid YAML at line 2, column 1");
    for plain in [error.to_string(), format!("{error:?}")] {
        assert!(plain.starts_with("unknown field `prot`, expected one of name, port"));
        assert!(plain.ends_with(" at line 2, column 1"), "{plain}");
        assert!(!plain.contains("secret"), "{plain}");
    }
    let hinted = error.with_excerpt(Some(|field, known| {
        Some(format!("{field} or {}?", known[1]))
    }));
    assert!(
        hinted.starts_with("prot or port? at line 2, column 1\n"),
        "{hinted}"
    );
    assert!(hinted.contains("name: secret"), "{hinted}");

    let lines: Vec<Spanned<u8>> = from_str("- 1\n\n- 2").unwrap();
    assert_eq!((lines[1].value, lines[1].referenced.line()), (2, 3));
}

#[test]
fn a_redacted_error_of_syntax_has_its_cause_but_no_text() {
    for (text, cause) in [
        ("hunter2: 1\nhunter2: 2", ": duplicate mapping key"),
        ("a: @hunter2", ": unexpected character"),
        ("a: [hunter2", ": unclosed bracket '['"),
    ] {
        let error = crate::manifests(text).unwrap_err().redacted();
        assert!(error.ends_with(cause), "{error}");
        assert!(
            !error.contains("hunter2") && !error.contains('@'),
            "{error}"
        );
    }
}

#[test]
fn a_stream_is_read_without_its_empty_documents() {
    let text = "---\n# none\n---\nname: 1\n...\n---\nnull\n---\nport: 2\n";
    let read: Vec<Settings> = documents(text, Dialect::Config).unwrap();
    let read: Vec<_> = (read.iter().map(|one| (one.name.as_deref(), one.port))).collect();
    assert_eq!(read, [(Some("1"), 0), (None, 2)]);
    let error = documents::<Settings>("port: 1\n---\nport: x", Dialect::Config).unwrap_err();
    assert_eq!(error.redacted(), "invalid YAML at line 3, column 7");
}

#[test]
fn a_single_document_may_have_empty_ones_around_it_but_no_second() {
    for dialect in DIALECTS {
        for text in [
            "a: 1\n---",
            "a: 1\r\n---\r\n# end\r\n",
            "---\n---\na: 1\n...\n---\n",
        ] {
            assert_eq!(
                document::<Value>(text, dialect).unwrap(),
                json!({"a": 1}),
                "{text:?}"
            );
        }
        let second = document::<Value>("a: 1\n---\nb: 2\n", dialect).unwrap_err();
        assert_eq!(
            second.redacted(),
            "invalid YAML at line 3, column 1",
            "{second}"
        );
        document::<Value>("a: 1\n---\n[", dialect).unwrap_err();
    }
}

#[test]
fn what_is_written_reads_back_in_every_dialect() {
    let written = json!({"a": ["no", "0644", "1e3", "~", "", "x\ny\n", 420, 1.5, null], "on": {}});
    let text = to_string(&written).unwrap();
    for dialect in DIALECTS {
        assert_eq!(document::<Value>(&text, dialect).unwrap(), written);
    }
}

#[test]
fn comments_change_nothing() {
    let comments = repeat(2000, |line| format!("  # line {line}\n"));
    for template in [
        "@a:\n@  b: [c]\n@",
        "a:\n  b:\n@  - c\n",
        "a:\n  b:\n  -\n@    c\n",
        "a: {\n@  b:\n@  [\n@  c,\n@  ]}\n",
        "a: &x\n@  ?\n@    b\n@  :\n@    [c]\n",
    ] {
        let text = template.replace('@', &comments);
        assert_eq!(value(&text), json!({"a": {"b": ["c"]}}), "{template}");
    }
}

/// Each of these is beyond one of the parser's default limits.
#[test]
fn many_documents_anchors_aliases_merges_and_nodes_are_read() {
    let stream = documents::<IgnoredAny>(&"---\na: b\n".repeat(1100), Dialect::Manifest);
    assert_eq!(stream.unwrap().len(), 1100);
    for (text, items) in [
        (format!("- &a x\n{}", "- *a\n".repeat(50_001)), 50_002),
        (repeat(50_001, |at| format!("- &a{at} x\n")), 50_001),
        (
            format!("- &a {{k: v}}\n{}", "- <<: *a\n".repeat(10_001)),
            10_002,
        ),
        (
            format!("- &a [{}]\n{}", "x,".repeat(1000), "- *a\n".repeat(250)),
            251,
        ),
    ] {
        assert_eq!(value(&text).as_array().unwrap().len(), items);
    }
}

/// YAML itself has this limit, and so has kubectl.
#[test]
fn a_key_without_a_question_mark_has_at_most_1024_characters() {
    let key = "k".repeat(1024);
    assert_eq!(value(&format!("{key}: v"))[&key], "v");
    from_str::<Value>(&format!("{key}k: v")).unwrap_err();
    assert_eq!(value(&format!("? {key}k\n: v"))[key + "k"], "v");
}

#[test]
fn the_deepest_document_is_read_from_a_thread_with_a_small_stack() {
    let forms: [fn(usize) -> String; 6] = [
        |depth| format!("{}{}", "[".repeat(depth), "]".repeat(depth)),
        |depth| format!("{}x", "- ".repeat(depth)),
        |depth| repeat(depth, |level| format!("{}a:\n", " ".repeat(level))),
        |depth| format!("{}{{}}{}", "{<<: ".repeat(depth - 1), "}".repeat(depth - 1)),
        |depth| {
            let (odd, pairs) = ("- ".repeat(depth % 2), depth / 2);
            format!("{odd}{}x{}", "{<<: {a: ".repeat(pairs), "}}".repeat(pairs))
        },
        |depth| {
            let nested = |levels, inner| format!("{}{inner}", "- ".repeat(levels));
            format!("{}\n{}", nested(1, "&a [[]]"), nested(depth - 2, "*a"))
        },
    ];
    let read = move || {
        for form in forms {
            for depth in (3..20).chain([64, MAX_DEPTH]) {
                let value = document::<Value>(&form(depth), Dialect::Request).unwrap();
                assert_eq!(
                    documents::<Value>(&form(depth), Dialect::Config).unwrap(),
                    [value]
                );
            }
            let error = document::<Value>(&form(MAX_DEPTH + 1), Dialect::Request).unwrap_err();
            assert!(
                error.redacted().starts_with(&Limit::Depth.to_string()),
                "{error}"
            );
            document::<Value>(&form(10 * MAX_DEPTH), Dialect::Request).unwrap_err();
        }
    };
    // Half of the default, which leaves the rest to the caller.
    let thread = std::thread::Builder::new().stack_size(1 << 20);
    thread.spawn(read).unwrap().join().unwrap();
}

/// With a lower limit, because the real one takes long to reach.
#[test]
fn nodes_are_counted_over_the_whole_stream() {
    let text = "a: &x [1, 2]\nb: *x\n---\n---\nc";
    check_nodes(text, 9).unwrap();
    let error = Error::exceeded(check_nodes(text, 8).unwrap_err());
    let expected = format!("keys and values exceed the limit of {MAX_NODES} at line 5, column 1");
    assert_eq!(error.to_string(), expected);
}

#[test]
fn copies_are_limited_to_the_byte() {
    // The anchor and 1023 aliases.
    let length = usize::try_from(MAX_COPIED_BYTES / 1024 - NODE_BYTES).unwrap();
    let text = |length| format!("- &a '{}'\n{}", "x".repeat(length), "- *a\n".repeat(1023));
    from_str::<IgnoredAny>(&text(length)).unwrap();
    let error = from_str::<IgnoredAny>(&text(length + 1)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "anchors, aliases and merge keys expand beyond the limit of 64 MiB at line 1024, column 3"
    );
}

#[test]
fn an_alias_bomb_is_refused_at_the_same_line_whatever_its_size() {
    for levels in [9, 90] {
        let mut bomb = "- &a0 []\n".to_owned();
        for level in 0..levels {
            let aliases = format!("*a{level}, ").repeat(9);
            writeln!(bomb, "- &a{} [{aliases}]", level + 1).unwrap();
        }
        let single = document::<Value>(&bomb, Dialect::Request).unwrap_err();
        let stream = documents::<Value>(&bomb, Dialect::Manifest).unwrap_err();
        for error in [single, stream] {
            let expected = format!("{} at line 7, ", Limit::Copies);
            assert!(error.to_string().starts_with(&expected), "{error}");
        }
    }
}

#[test]
fn each_level_that_copies_a_node_counts() {
    let large = format!("{{k: '{}'}}", "x".repeat(1 << 20));
    let nest = |open: &str, inner: &str, close: &str, levels| {
        format!("{}{inner}{}", open.repeat(levels), close.repeat(levels))
    };
    for (open, close) in [
        ("&a [", "]"),
        ("{<<: ", "}"),
        ("{? ", ": v}"),
        // A syntax error follows.
        ("&a [", ""),
    ] {
        assert_eq!(exceeded(&nest(open, &large, close, 63)), None, "{open}");
        let limit = exceeded(&nest(open, &large, close, 64));
        assert_eq!(limit, Some(Limit::Copies), "{open}");
    }
    let lists = nest("[", &large, "]", 64);
    assert_eq!(exceeded(&format!("a: &l {lists}\nb: *l")), None);
    let merged_lists = format!("a: &l {lists}\n<<: *l");
    assert_eq!(exceeded(&merged_lists), Some(Limit::Copies));
    let merges = nest("{<<: ", &large, "}", 32);
    assert_eq!(exceeded(&format!("[&m {merges}]")), None);
    assert_eq!(exceeded(&format!("[&m {merges}, *m]")), Some(Limit::Copies));
}
