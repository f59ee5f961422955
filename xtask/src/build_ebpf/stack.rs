//! How much stack and how many maps the BPF programs use, with all that they call.
//!
//! Reads the object and changes nothing. Linux before 6.9 counts each function in steps of 32 bytes, so that
//! programs which a newer one takes can be too much for 6.1.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use object::{Object, ObjectSection, ObjectSymbol, RelocationTarget, SymbolKind};

/// The bytes of stack that the kernel allows.
pub(super) const KERNEL_LIMIT: u32 = 512;
/// What the committed object may use. The rest is for other builds of its sources, whose registers are allocated
/// differently: those of other compilers, and the one with logging.
pub(super) const MOST: u32 = 480;
/// `MAX_USED_MAPS` of Linux 6.1.
const MOST_MAPS: usize = 64;
const STEP: u32 = 32;
/// Bytes of one.
const INSTRUCTION: u64 = 8;
/// The register that points to the end of the function's stack.
const FRAME: u8 = 10;
/// Classes of instructions, in the lower bits of the operation.
const CLASS: u8 = 7;
const LOAD: u8 = 1;
const STORE: u8 = 2;
const STORE_REGISTER: u8 = 3;
/// `to += constant`, which follows `to = FRAME` for an address on the stack.
const ADD: u8 = 0x07;
const MOVE: u8 = 0xbf;
const CALL: u8 = 0x85;
/// In a call's place for a register: it is of a function of the object, not of the kernel's.
const OWN: u8 = 1;

/// A section, and the number of an instruction there.
type Place = (usize, u64);

struct Function {
    name: String,
    /// Bytes of stack, as they are counted.
    stack: u32,
    calls: Vec<Place>,
    /// A section of constants or variables is one map.
    maps: BTreeSet<Place>,
}

/// Refuses an object whose programs need too many maps, or more than `limit` bytes of stack.
pub(super) fn check(object: &[u8], limit: u32) -> Result<()> {
    let functions = functions(object).context("reading the functions of the BPF programs")?;
    let mut starts = functions.keys();
    starts.try_for_each(|start| descend(&functions, *start, &[], limit))?;
    for function in functions.values() {
        let (name, used) = (&function.name, maps(&functions, function).len());
        ensure!(
            used <= MOST_MAPS,
            "the BPF function {name} uses {used} maps, and may use {MOST_MAPS}; hint: make an array a region of the arena"
        );
    }
    Ok(())
}

/// The maps of a function and of all that it calls.
fn maps(functions: &BTreeMap<Place, Function>, function: &Function) -> BTreeSet<Place> {
    let called = BTreeSet::from_iter(&function.calls)
        .into_iter()
        .filter_map(|it| functions.get(it));
    called
        .flat_map(|it| maps(functions, it))
        .chain(function.maps.iter().copied())
        .collect()
}

/// Follows all calls, which end where there is no stack left.
fn descend(
    functions: &BTreeMap<Place, Function>,
    at: Place,
    callers: &[&Function],
    limit: u32,
) -> Result<()> {
    let function = functions
        .get(&at)
        .context("a BPF program calls what is no function of its object")?;
    let chain = [callers, &[function]].concat();
    let used: u32 = chain.iter().map(|function| function.stack).sum();
    let parts = chain
        .iter()
        .map(|one| format!("{} ({})", one.name, one.stack));
    ensure!(
        used <= limit,
        "BPF functions that call each other use {used} bytes of stack, and may use {limit}: {}; hint: keep \
         fewer values at a time, or make two functions that are called one after the other of one",
        parts.collect::<Vec<_>>().join(" → ")
    );
    let mut calls = function.calls.iter();
    calls.try_for_each(|call| descend(functions, *call, &chain, limit))
}

fn functions(object: &[u8]) -> Result<BTreeMap<Place, Function>> {
    let file = object::File::parse(object)?;
    let mut functions = BTreeMap::new();
    for symbol in file.symbols() {
        let (SymbolKind::Text, Some(index)) = (symbol.kind(), symbol.section_index()) else {
            continue;
        };
        let section = file.section_by_index(index)?;
        let (mut relocated, mut maps) = (BTreeMap::new(), BTreeSet::new());
        for (at, relocation) in section.relocations() {
            if let RelocationTarget::Symbol(target) = relocation.target() {
                let target = file.symbol_by_index(target)?;
                if let Some(index) = target.section_index() {
                    let place = (index.0, target.address() / INSTRUCTION);
                    relocated.insert(at / INSTRUCTION, place);
                    if at.wrapping_sub(symbol.address()) < symbol.size() {
                        maps.extend(match file.section_by_index(index)?.name()? {
                            ".text" => None,
                            "maps" | ".maps" => Some(place),
                            _ => Some((index.0, 0)),
                        });
                    }
                }
            }
        }
        let code = section.data_range(symbol.address(), symbol.size())?;
        let code = code.context("a function ends behind its section")?;
        let start = (index.0, symbol.address() / INSTRUCTION);
        let (stack, calls) = read(code, start, &relocated);
        let function = Function {
            name: symbol.name()?.to_owned(),
            stack,
            calls,
            maps,
        };
        functions.insert(start, function);
    }
    Ok(functions)
}

/// The stack that a function uses, and what it calls.
fn read(
    code: &[u8],
    (section, start): Place,
    relocated: &BTreeMap<u64, Place>,
) -> (u32, Vec<Place>) {
    let mut lowest = 0;
    let mut calls = Vec::new();
    // The register that holds the address of the frame since the last instruction.
    let mut copy = None;
    let (instructions, _) = code.as_chunks::<8>();
    for (at, instruction) in (start..).zip(instructions) {
        let [operation, registers, low, high, constant @ ..] = *instruction;
        let (to, from) = (registers & 0xf, registers >> 4);
        let offset = i32::from(i16::from_le_bytes([low, high]));
        let constant = i32::from_le_bytes(constant);
        let is_on_stack = match operation & CLASS {
            LOAD => from == FRAME,
            STORE | STORE_REGISTER => to == FRAME,
            _ => false,
        };
        if is_on_stack {
            lowest = lowest.min(offset);
        } else if operation == ADD && copy == Some(to) {
            lowest = lowest.min(constant);
        } else if operation == CALL && from == OWN {
            // From the instruction behind this one, or behind what the relocation names.
            let (section, from) = relocated.get(&at).copied().unwrap_or((section, at));
            let called = (from + 1).wrapping_add_signed(constant.into());
            calls.push((section, called));
        }
        copy = (operation == MOVE && from == FRAME).then_some(to);
    }
    let stack = lowest.unsigned_abs().max(1).next_multiple_of(STEP);
    (stack, calls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_takes_stack_by_steps_and_calls_by_distance_or_name() {
        let code = [
            // *(u64 *)(r10 - 40) = r1
            [0x7b, 0x1a, 0xd8, 0xff, 0, 0, 0, 0],
            // r2 = r10; r2 += -72
            [0xbf, 0xa2, 0, 0, 0, 0, 0, 0],
            [0x07, 0x02, 0, 0, 0xb8, 0xff, 0xff, 0xff],
            // r3 += -400, which is no address on the stack
            [0x07, 0x03, 0, 0, 0x70, 0xfe, 0xff, 0xff],
            // A helper of the kernel's, the function behind the next instruction, and a named one.
            [0x85, 0, 0, 0, 1, 0, 0, 0],
            [0x85, 0x10, 0, 0, 1, 0, 0, 0],
            [0x85, 0x10, 0, 0, 0xff, 0xff, 0xff, 0xff],
        ];
        let named = BTreeMap::from([(64 + 6, (7, 800))]);
        let (stack, calls) = read(code.as_flattened(), (2, 64), &named);
        assert_eq!(stack, 96);
        assert_eq!(calls, [(2, 64 + 7), (7, 800)]);
        assert_eq!(read(&[], (2, 0), &named).0, 32, "an empty one counts too");
    }

    #[test]
    fn what_calls_too_deep_is_refused() {
        let function = |stack, calls: &[u64]| Function {
            name: format!("uses_{stack}"),
            stack,
            calls: calls.iter().map(|at| (0, *at)).collect(),
            maps: [(1, 0), (1, u64::from(stack))].into(),
        };
        let all = |middle| {
            BTreeMap::from([
                ((0, 0), function(32, &[1, 2])),
                ((0, 1), function(middle, &[2])),
                ((0, 2), function(64, &[])),
            ])
        };
        assert!(descend(&all(384), (0, 0), &[], MOST).is_ok());
        assert!(descend(&all(416), (0, 0), &[], KERNEL_LIMIT).is_ok());
        assert_eq!(maps(&all(384), &function(32, &[1])).len(), 4);
        let error = descend(&all(416), (0, 0), &[], MOST)
            .unwrap_err()
            .to_string();
        assert!(error.contains("512"), "{error}");
        assert!(
            error.contains("uses_32 (32) → uses_416 (416) → uses_64 (64)"),
            "{error}"
        );
    }
}
