//! A journey as text for a terminal. Its length does not depend on the number of pods.

use std::collections::BTreeMap;
use std::fmt::Write;

use pintle_util::terminal;
use pintle_util::text::count;

use super::{Journey, Phase, State, Step, StepName, StepState};

/// How many pods are listed.
const SHOWN_PODS: usize = 3;
/// A longer cause is cut in the table, in characters. The next step's is shown in full below it.
const CAUSE_WIDTH: usize = 72;

/// The steps and phases as a table, the slowest pods, and what happens next.
pub fn render(journey: &Journey) -> String {
    let mut lines = vec![headline(journey), String::new()];
    let titles = ["STEP", "PODS", "FIRST ms", "LAST ms", "OWNER", "CAUSE"];
    let mut rows = vec![titles.map(str::to_owned).to_vec()];
    for step in &journey.steps {
        // A phase is listed above the step that it leads to.
        let leads_here = |phase: &&Phase| match phase.name.as_str() {
            "readiness" => step.name == StepName::Ready && step.state != StepState::Skipped,
            _ => step.name == StepName::Running,
        };
        rows.extend(journey.phases.iter().filter(leads_here).map(phase_row));
        rows.push(step_row(step));
    }
    lines.extend(table(&rows, 1..4));
    if journey.pods.len() > 1 && journey.pods.iter().any(|pod| !pod.times.is_empty()) {
        lines.push(String::new());
        lines.extend(table(&pod_rows(journey), 2..usize::MAX));
    }
    let remarks = remarks(journey);
    if !remarks.is_empty() {
        lines.push(String::new());
        lines.extend(remarks);
    }
    lines.iter().fold(String::new(), |mut all, line| {
        _ = writeln!(all, "{}", terminal::line(line));
        all
    })
}

/// One line on what an unfinished journey waits for.
pub fn render_progress(journey: &Journey) -> Option<String> {
    let next = journey.next.as_ref()?;
    let step = journey.steps.iter().find(|step| step.name == next.step)?;
    let (title, pods) = (next.step.title(), pod_count(step));
    let what = format!("{title} {pods}");
    let line = format!(
        "waiting for {} ({}): {}",
        what.trim_end(),
        next.owner,
        next.cause
    );
    Some(terminal::line(&line).into_owned())
}

fn name(journey: &Journey) -> String {
    let object = &journey.object;
    let mut kind = object.kind.to_lowercase();
    // A custom kind can have the name of a built-in one.
    if let Some((group, _)) = object.api_version.split_once('/')
        && group.contains('.')
    {
        kind = format!("{kind}.{group}");
    }
    format!("{kind}/{}", object.name)
}

fn headline(journey: &Journey) -> String {
    let is_unknown = |step: &&Step| step.state == StepState::Unknown;
    let state = match (journey.state, journey.elapsed_ms) {
        (State::Complete, Some(ms)) => format!("complete after {ms:.1} ms"),
        (State::Complete, None) => match journey.steps.iter().find(is_unknown) {
            Some(step) => format!("complete as far as known; {} is unknown", step.name.title()),
            None => "complete".to_owned(),
        },
        (State::InProgress, Some(ms)) => format!("in progress for {:.1} s", ms / 1e3),
        (State::InProgress, None) => "in progress".to_owned(),
        (State::Failed, _) => "failed".to_owned(),
    };
    format!("{}: {state}", name(journey))
}

fn time(ms: Option<f64>, otherwise: &str) -> String {
    ms.map_or_else(|| otherwise.to_owned(), |ms| format!("{ms:.1}"))
}

fn pod_count(step: &Step) -> String {
    match (step.done, step.total) {
        (Some(_), Some(total)) if step.state == StepState::Unknown => format!("?/{total}"),
        (Some(done), Some(total)) => format!("{done}/{total}"),
        (Some(done), None) => format!("{done}/?"),
        (None, _) => String::new(),
    }
}

fn step_row(step: &Step) -> Vec<String> {
    let absent = if step.unknown.is_some() {
        "unknown"
    } else {
        "-"
    };
    let (last, owner) = match step.state {
        StepState::Done | StepState::Unknown => (time(step.last_ms, absent), step.owner.as_str()),
        StepState::Waiting => ("waiting".to_owned(), step.owner.as_str()),
        StepState::Failed => ("failed".to_owned(), step.owner.as_str()),
        StepState::Pending => ("-".to_owned(), step.owner.as_str()),
        StepState::Skipped => ("skipped".to_owned(), ""),
    };
    vec![
        step.name.title().to_owned(),
        pod_count(step),
        time(step.first_ms, absent),
        last,
        owner.to_owned(),
        cut(&step.cause),
    ]
}

fn phase_row(phase: &Phase) -> Vec<String> {
    let mut parts = Vec::new();
    if let (Some(median), Some(max)) = (phase.median_ms, phase.max_ms) {
        parts.push(match phase.count - phase.unfinished {
            1 => format!("took {max:.1} ms"),
            _ => format!("median {median:.1} ms, max {max:.1} ms"),
        });
    }
    match phase.cached {
        0 => {}
        cached if cached == phase.count => parts.push("cached".to_owned()),
        cached => parts.push(format!("{cached} of {} cached", phase.count)),
    }
    parts.extend((phase.failures > 0).then(|| count(phase.failures, "failure")));
    parts.extend(phase.error.clone());
    let open = if phase.unfinished > 0 {
        "waiting"
    } else {
        "unknown"
    };
    vec![
        format!("  {}", phase.name),
        String::new(),
        time(phase.start_ms, "unknown"),
        time(phase.end_ms, open),
        String::new(),
        cut(&parts.join("; ")),
    ]
}

fn cut(cause: &str) -> String {
    match cause.char_indices().nth(CAUSE_WIDTH) {
        Some((end, _)) => format!("{}...", &cause[..end]),
        None => cause.to_owned(),
    }
}

fn pod_rows(journey: &Journey) -> Vec<Vec<String>> {
    let steps = journey.steps.iter().filter(|step| step.done.is_some());
    let steps: Vec<_> = steps.map(|step| step.name).collect();
    let mut titles = vec!["SLOWEST PODS".to_owned(), "NODE".to_owned()];
    titles.extend(steps.iter().map(|step| step.title().to_owned()));
    let mut rows = vec![titles];
    for pod in journey.pods.iter().take(SHOWN_PODS) {
        let node = pod.node.as_deref().unwrap_or("-");
        let mut row = vec![pod.name.clone(), node.to_owned()];
        row.extend(steps.iter().map(|step| {
            let waits = pod.waiting_for == Some(*step);
            time(
                pod.times.get(step).copied(),
                if waits { "waiting" } else { "-" },
            )
        }));
        rows.push(row);
    }
    rows
}

fn remarks(journey: &Journey) -> Vec<String> {
    let mut unknown: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for step in &journey.steps {
        if let Some(reason) = &step.unknown {
            unknown.entry(reason).or_default().push(step.name.title());
        }
    }
    let explain =
        |(reason, steps): (&str, Vec<&str>)| format!("unknown ({}): {reason}", steps.join(", "));
    let mut remarks: Vec<_> = unknown.into_iter().map(explain).collect();
    remarks.extend(journey.notes.iter().map(|note| format!("note: {note}")));
    if let Some(next) = &journey.next {
        let (step, owner, cause) = (next.step.title(), &next.owner, &next.cause);
        remarks.push(match journey.state {
            State::Failed => format!("failed at {step}: {cause}"),
            _ => format!("next: {step} ({owner}): {cause}"),
        });
        let hint = |command| format!("hint: `{command}` looks for the root cause");
        remarks.extend(why_command(journey).map(hint));
    }
    remarks
}

fn why_command(journey: &Journey) -> Option<String> {
    let command = format!("pintle why {}", terminal::quote(&name(journey))?);
    Some(match journey.object.namespace.as_str() {
        "" => command,
        namespace => format!("{command} -n {}", terminal::quote(namespace)?),
    })
}

/// Aligns rows, the `numeric` columns to the right. Cells are escaped first, which changes their width.
fn table(rows: &[Vec<String>], numeric: std::ops::Range<usize>) -> Vec<String> {
    let escape = |row: &Vec<String>| -> Vec<String> {
        row.iter()
            .map(|cell| terminal::line(cell).into_owned())
            .collect()
    };
    pintle_util::table::lines(rows.iter().map(escape), 2, numeric).collect()
}
