//! Small modules that a compiler would work on for minutes: validation refuses them quickly.

use super::super::WasmLimits;
use super::super::limits::MAX_LOOPS;
use super::super::validate::validate;
use crate::error::Refusal;

fn module(functions: &str) -> Vec<u8> {
    wat::parse_str(format!("(module {functions})")).unwrap()
}

fn rule(bytes: &[u8]) -> String {
    match validate(bytes, &WasmLimits::default()) {
        Err(Refusal::TooLarge { rule, found, bound }) if found > bound => rule,
        other => panic!("{other:?}"),
    }
}

/// A module with the function body `one` repeated.
fn repeated(head: &str, one: &str, times: usize) -> Vec<u8> {
    module(&format!("(func {head} {})", one.repeat(times)))
}

#[test]
fn functions_that_take_too_long_to_compile_are_refused() {
    // 5,000 loops (35 KB) take 30 s to compile, 10,000 take 115 s.
    assert_eq!(
        rule(&repeated("(param i32)", "(loop (br_if 0 (local.get 0))) ", 5_000)),
        "loops of a function"
    );
    // Every local may be alive in every block: 24 KB take gigabytes to compile.
    let locals = format!("(param i32) (local {})", "i64 ".repeat(8_000));
    assert_eq!(
        rule(&repeated(&locals, "(block (br_if 0 (local.get 0))) ", 2_000)),
        "blocks of a function times its values"
    );
    // The same in many functions.
    let many =
        format!("(func {locals} {})", "(block (br_if 0 (local.get 0))) ".repeat(100)).repeat(300);
    assert_eq!(rule(&module(&many)), "blocks of all functions times their values");
    let table = format!(
        "(func (param i32) {} (br_table {} (local.get 0)) {})",
        "block ".repeat(2),
        "0 1 ".repeat(2_200_000),
        "end ".repeat(2)
    );
    assert_eq!(rule(&module(&table)), "size of a function in bytes");
}

#[test]
fn a_bomb_of_28_kilobytes_is_refused_before_it_is_compiled() {
    let nested = module(&format!("(func {} {})", "loop ".repeat(9_500), "end ".repeat(9_500)));
    assert!((27_000..30_000).contains(&nested.len()), "{}", nested.len());
    assert_eq!(rule(&nested), "depth of nested loops");
}

/// The largest function of a database, two language runtimes and two bundlers has 586 loops and
/// 12,889 branches.
#[test]
fn functions_as_large_as_in_real_programs_are_valid() {
    let body =
        "(block (br_if 0 (local.get 0)) (local.set 1 (i32.add (local.get 1) (local.get 0)))) ";
    let branches = repeated("(param i32 i32) (local i64 i64 i64 i64 i64)", body, 13_000);
    let loops =
        repeated("(param i32) (local i64 i64 i64 i64 i64)", "(loop (br_if 0 (local.get 0))) ", 600);
    for bytes in [branches, loops] {
        validate(&bytes, &WasmLimits::default()).unwrap();
    }
    const { assert!(MAX_LOOPS >= 2 * 586) };
}
