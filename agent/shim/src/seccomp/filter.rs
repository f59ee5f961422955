//! Compiles rules on system calls into one classic BPF program. Pure.
//!
//! The program has a section per ABI. A section searches for the call's number among the ranges
//! that have the same rules. See seccomp(2).

use std::collections::BTreeMap;

use super::abi::{self, Abi, COMPAT, NATIVE};

pub(super) const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;

/// Offsets in `struct seccomp_data`. Arguments are little-endian, eight bytes each.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENTS: u32 = 16;
/// Numbers from here on are x32 calls, which rules do not cover.
const X32: u32 = 0x4000_0000;

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_GREATER: u16 = 0x25;
const JUMP_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;

/// The action that fails a call with an error number.
pub(super) fn errno(number: i32) -> u32 {
    libc::SECCOMP_RET_ERRNO | (number.cast_unsigned() & libc::SECCOMP_RET_DATA)
}

/// What a filter does. Of the rules for a call the first with conditions that all hold decides, else
/// the first without conditions.
pub(super) struct Policy<'a> {
    /// The action for calls that no rule matches.
    pub(super) default: u32,
    pub(super) rules: Vec<Rule<'a>>,
    /// The rules apply to 32-bit programs too. Otherwise those are killed.
    pub(super) compat: bool,
}

#[derive(Clone)]
pub(super) struct Rule<'a> {
    pub(super) name: &'a str,
    /// `SECCOMP_RET_*`.
    pub(super) action: u32,
    /// At most one per argument.
    pub(super) conditions: Vec<Condition>,
}

/// `argument[index] & mask OPERATOR value`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Condition {
    pub(super) index: u8,
    pub(super) operator: Operator,
    pub(super) mask: u64,
    pub(super) value: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Operator {
    Equal,
    NotEqual,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

/// Opcode, instructions to skip if true and if false, operand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Instruction(pub(super) u16, pub(super) u8, pub(super) u8, pub(super) u32);

type Code = Vec<Instruction>;

fn statement(opcode: u16, operand: u32) -> Instruction {
    Instruction(opcode, 0, 0, operand)
}

/// Appends `body`, which always returns, behind a test that skips it unless its result is `wanted`.
fn guard(code: &mut Code, opcode: u16, operand: u32, wanted: bool, body: Code) {
    let test = |enter, skip| {
        let (yes, no) = if wanted { (enter, skip) } else { (skip, enter) };
        Instruction(opcode, yes, no, operand)
    };
    if let Ok(length) = u8::try_from(body.len()) {
        code.push(test(0, length));
    } else {
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        code.extend([test(1, 0), statement(JUMP, length)]);
    }
    code.extend(body);
}

/// A binary search of ascending ranges, each given by its last number. Installing a filter makes the kernel
/// interpret it for every call, so the depth adds to each container's start.
fn search(ranges: &[(u32, Code)]) -> Code {
    let (lower, upper) = ranges.split_at(ranges.len() / 2);
    let Some((last, _)) = lower.last() else {
        return upper.first().map_or_default(|only| only.1.clone());
    };
    let mut code = Vec::new();
    guard(&mut code, JUMP_GREATER, *last, false, search(lower));
    code.extend(search(upper));
    code
}

impl<'a> Rule<'a> {
    pub(super) fn always(name: &'a str, action: u32) -> Self {
        Self {
            name,
            action,
            conditions: Vec::new(),
        }
    }

    /// Returns the action if all conditions hold, and falls through otherwise.
    fn compile(&self, abi: Abi) -> Code {
        let mut code = vec![statement(RETURN, self.action)];
        for condition in self.conditions.iter().rev() {
            // Six conditions are at most 42 instructions.
            let rest = u8::try_from(code.len()).unwrap_or(u8::MAX);
            code = [condition.compile(abi, rest), code].concat();
        }
        code
    }
}

impl Condition {
    /// Falls through if the condition holds, and skips `rest` further instructions otherwise.
    fn compile(self, abi: Abi, rest: u8) -> Code {
        let (opcode, (yes, no)) = match self.operator {
            Operator::Equal => (JUMP_EQUAL, (0, rest)),
            Operator::NotEqual => (JUMP_EQUAL, (rest, 0)),
            Operator::Greater => (JUMP_GREATER, (0, rest)),
            Operator::AtMost => (JUMP_GREATER, (rest, 0)),
            Operator::AtLeast => (JUMP_AT_LEAST, (0, rest)),
            Operator::Less => (JUMP_AT_LEAST, (rest, 0)),
        };
        let halves = |number: u64| {
            [32, 0].map(|shift| (((number & abi.argument_mask) >> shift) & 0xffff_ffff) as u32)
        };
        let ([high_mask, low_mask], [high, low]) = (halves(self.mask), halves(self.value));
        let offset = ARGUMENTS + 8 * u32::from(self.index);
        let mut code = vec![statement(LOAD, offset + 4), statement(AND, high_mask)];
        if opcode != JUMP_EQUAL {
            code.push(Instruction(JUMP_GREATER, 4 + yes, 0, high));
        }
        code.extend([
            Instruction(JUMP_EQUAL, 0, 3 + no, high),
            statement(LOAD, offset),
            statement(AND, low_mask),
            Instruction(opcode, yes, no, low),
        ]);
        code
    }
}

impl Policy<'_> {
    pub(super) fn compile(&self) -> Code {
        let mut code = vec![statement(LOAD, ARCHITECTURE)];
        for abi in [NATIVE].into_iter().chain(COMPAT.filter(|_| self.compat)) {
            guard(&mut code, JUMP_EQUAL, abi.audit, true, self.section(abi));
        }
        code.push(statement(RETURN, libc::SECCOMP_RET_KILL_PROCESS));
        code
    }

    pub(super) fn section(&self, abi: Abi) -> Code {
        let multiplexed = self.multiplexed_rules();
        let mut calls: BTreeMap<u32, Vec<&Rule<'_>>> = BTreeMap::new();
        for rule in self.rules.iter().chain(&multiplexed) {
            if let Some(number) = (abi.number)(rule.name) {
                calls.entry(number).or_default().push(rule);
            }
        }
        // Each range is given by its last number.
        let mut ranges: Vec<(u32, Code)> = Vec::new();
        let mut add = |last: u32, body: Code| match ranges.last_mut() {
            Some(range) if range.1 == body => range.0 = last,
            _ => ranges.push((last, body)),
        };
        // As with runc, calls that are newer than the profile fail with ENOSYS, so programs fall back.
        let absent = errno(libc::ENOSYS);
        let newer = match self.default & libc::SECCOMP_RET_ACTION_FULL {
            ALLOW | libc::SECCOMP_RET_LOG | libc::SECCOMP_RET_TRACE => self.default,
            _ => absent,
        };
        let mut next = 0;
        for (number, rules) in calls {
            if (next..number).contains(&abi::ARM_PRIVATE) {
                add(abi::ARM_PRIVATE, vec![statement(RETURN, newer)]);
                next = abi::ARM_PRIVATE + 1;
            }
            if number > next {
                add(number - 1, vec![statement(RETURN, self.default)]);
            }
            let (always, conditional): (Vec<&Rule<'_>>, Vec<_>) = rules
                .into_iter()
                .partition(|rule| rule.conditions.is_empty());
            let otherwise = always.first().map_or(self.default, |rule| rule.action);
            let tests = conditional.into_iter().flat_map(|rule| rule.compile(abi));
            add(
                number,
                tests.chain([statement(RETURN, otherwise)]).collect(),
            );
            next = number + 1;
        }
        add(X32 - 1, vec![statement(RETURN, newer)]);
        add(u32::MAX, vec![statement(RETURN, absent)]);
        [vec![statement(LOAD, NUMBER)], search(&ranges)].concat()
    }

    /// Applies the rules to `socketcall` and `ipc` too, unless these have rules of their own. Their
    /// arguments are in memory, where a filter cannot test them.
    fn multiplexed_rules(&self) -> Vec<Rule<'static>> {
        let mut rules = Vec::new();
        for name in ["socketcall", "ipc"] {
            if self.rules.iter().any(|rule| rule.name == name) {
                continue;
            }
            rules.extend(self.rules.iter().filter_map(|rule| {
                let condition = Condition {
                    index: 0,
                    operator: Operator::Equal,
                    mask: 0xffff,
                    value: abi::multiplexed(name, rule.name)?,
                };
                Some(Rule {
                    name,
                    action: rule.action,
                    conditions: vec![condition],
                })
            }));
        }
        rules
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Interprets a program for one call.
    pub(in crate::seccomp) fn run(
        code: &[Instruction],
        audit: u32,
        number: u32,
        arguments: [u64; 6],
    ) -> u32 {
        let mut data = [number.to_le_bytes(), audit.to_le_bytes(), [0; 4], [0; 4]].concat();
        data.extend(arguments.into_iter().flat_map(u64::to_le_bytes));
        let (mut at, mut register) = (0, 0);
        loop {
            let Instruction(opcode, yes, no, operand) = code[at];
            let branch = |holds: bool| usize::from(if holds { yes } else { no });
            at += 1;
            match opcode {
                LOAD => {
                    let word = data[operand as usize..].first_chunk().unwrap();
                    register = u32::from_le_bytes(*word);
                }
                AND => register &= operand,
                JUMP => at += operand as usize,
                JUMP_EQUAL => at += branch(register == operand),
                JUMP_GREATER => at += branch(register > operand),
                JUMP_AT_LEAST => at += branch(register >= operand),
                RETURN => return operand,
                other => panic!("unexpected opcode {other:#x}"),
            }
        }
    }

    #[test]
    fn the_search_finds_the_same_range_as_a_scan() {
        // The larger ones need long jumps.
        for count in [1, 2, 3, 7, 255, 256, 257, 600] {
            let lasts = (1..count).map(|it| it * 3 / 2).chain([u32::MAX]);
            let ranges: Vec<_> = lasts.map(|it| (it, vec![statement(RETURN, it)])).collect();
            let code = [vec![statement(LOAD, NUMBER)], search(&ranges)].concat();
            for number in (0..1000).chain([X32, u32::MAX]) {
                let scanned = ranges.iter().find(|it| number <= it.0).unwrap().0;
                assert_eq!(
                    run(&code, 0, number, [0; 6]),
                    scanned,
                    "{number} of {count}"
                );
            }
        }
    }

    #[test]
    fn conditions_compare_all_64_bits() {
        type Compare = fn(&u64, &u64) -> bool;
        let operators: [(Operator, Compare); 6] = [
            (Operator::Equal, u64::eq),
            (Operator::NotEqual, u64::ne),
            (Operator::Less, u64::lt),
            (Operator::AtMost, u64::le),
            (Operator::Greater, u64::gt),
            (Operator::AtLeast, u64::ge),
        ];
        let halves = [0, 1, 2, 0xffff_ffff_u64];
        let values = halves.map(|high| halves.map(|low| (high << 32) + low));
        let values = values.as_flattened();
        let read = (NATIVE.number)("read").unwrap();
        for (operator, holds) in operators {
            for &value in values {
                let on = |index, operator, value| Condition {
                    index,
                    operator,
                    mask: u64::MAX,
                    value,
                };
                let rule = Rule {
                    conditions: vec![on(1, operator, value), on(5, Operator::Equal, 7)],
                    ..Rule::always("read", errno(1))
                };
                let policy = Policy {
                    default: ALLOW,
                    rules: vec![rule],
                    compat: false,
                };
                let code = policy.compile();
                for (&argument, last) in values.iter().flat_map(|it| [(it, 7), (it, 8)]) {
                    let action = run(&code, NATIVE.audit, read, [0, argument, 0, 0, 0, last]);
                    let expected = holds(&argument, &value) && last == 7;
                    let case = format!("{argument:#x} {operator:?} {value:#x}, {last}");
                    assert_eq!(action != ALLOW, expected, "{case}");
                }
            }
        }
    }

    #[test]
    #[cfg(target_arch = "x86_64")]
    fn no_other_abi_bypasses_a_rule() {
        let compile = |compat| {
            let policy = Policy {
                default: ALLOW,
                rules: vec![Rule::always("connect", errno(1))],
                compat,
            };
            policy.compile()
        };
        let (code, i386) = (compile(true), COMPAT.unwrap().audit);
        assert_eq!(run(&code, NATIVE.audit, 42, [0; 6]), errno(1));
        assert_eq!(run(&code, NATIVE.audit, 43, [0; 6]), ALLOW);
        assert_eq!(run(&code, NATIVE.audit, X32 + 42, [0; 6]), errno(38));
        assert_eq!(run(&code, i386, 362, [0; 6]), errno(1));
        // socketcall(SYS_CONNECT) and socketcall(SYS_BIND)
        assert_eq!(run(&code, i386, 102, [3; 6]), errno(1));
        assert_eq!(run(&code, i386, 102, [2; 6]), ALLOW);
        let killed = libc::SECCOMP_RET_KILL_PROCESS;
        assert_eq!(run(&compile(false), i386, 3, [0; 6]), killed);
    }
}
