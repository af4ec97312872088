"""The texts of the projects' files. `projects.py` fills in the words between two `@`.

Each job of a build waits for the one before it, so that the order of its output is the same with
any number of jobs. Two *gates*, before and after the main source is compiled, take a shared lock
on a file. That lets `disturbances.py` hold a build at a known point.
"""

# A test that ends within 20 ms is not cached as a part. The declarations are written out, because
# the C library's headers take longer to compile than the rest.
C_MAIN = r"""#include "value.h"
#include <stdint.h>
#ifdef __cplusplus
extern "C" {
#endif
typedef struct _IO_FILE FILE;
typedef void (*Handler)(int);
extern FILE *stdout, *stderr;
FILE *fopen(const char *, const char *);
Handler signal(int, Handler);
char *getenv(const char *);
unsigned long strlen(const char *);
long read(int, void *, unsigned long), write(int, const void *, unsigned long);
int printf(const char *, ...), fscanf(FILE *, const char *, ...), fflush(FILE *);
int puts(const char *), fputs(const char *, FILE *), strcmp(const char *, const char *);
int usleep(unsigned), unlink(const char *), access(const char *, int), getpid(void), getpgrp(void);
#ifdef __cplusplus
}
#endif
int main(int argc, char **argv) {
    char word[99] = "", input[9] = "";
    int unused;
    if (fscanf(fopen("behaviour", "r"), "%98s", word) != 1) return 2;
    usleep(strcmp(word, "slow") ? 22000 : 600000);
    int status = !strcmp(word, "fails");
    if (!strcmp(word, "flaky") && unlink("tried")) status = !!fopen("tried", "w");
    if (!strcmp(word, "talks")) for (int n = 0; n < 3000; n++) printf("%60d\n", n);
    printf("%d %d %d %d %d %s\n", @main@, VALUE, EXTRA, MODE, library(), argv[argc - 1]);
    @shows@
    for (FILE *names = fopen("names", "r"); fscanf(names, "%98s", word) == 1;)
        if (getenv(word)) printf("%s=%s\n", word, getenv(word));
    printf("ignores SIGPIPE %d, ", signal(13, 0) != 0);
    printf("fixture %d, ", !access("fixture", 0));
    printf("descriptor %d, ", (int)write(9, "report\n", 7));
    printf("input %d\n", (int)read(0, input, 8));
    fflush(stdout);
    fputs("done\n", stderr);
    return status;
}
"""
C_HEADER = """#ifndef VALUE
#define VALUE @header@
#if __has_include("extra.h")
#include "extra.h"
#endif
#ifndef EXTRA
#define EXTRA 0
#endif
#ifndef EXTRA_FILE
#define EXTRA_FILE "none"
#endif
#ifndef MODE
#define MODE 0
#endif
#define QUOTE(...) #__VA_ARGS__
#define TEXT(...) QUOTE(__VA_ARGS__)
int library(void);
#endif
"""
# Several folders have this header. The flags and variables decide which one is found, if any.
EXTRA_HEADER = """#undef EXTRA
#define EXTRA %d
#ifndef EXTRA_SEEN
#define EXTRA_SEEN
static inline const char *extra_file(void) { return __FILE__; }
#define EXTRA_FILE extra_file()
#endif
"""
# A project has some of these statements. The optimizer cuts the string in the array into pieces.
C_SHOWS = [
    "puts(__FILE__);",
    "puts(EXTRA_FILE);",
    "{ char file[] = __FILE__; puts(file); }",
    'puts(getenv("EDITOR") ? getenv("EDITOR") : "no editor");',
    'printf("%d\\n", (int)strlen(getenv("PATH")));',
    'printf("leader %d\\n", getpgrp() == getpid());',
]
C_PLACE = "{ char place[] = TEXT(PLACE); puts(place); }"

MAKEFILE = """# @comment@
FLAGS = @flags@ $(CPPFLAGS) $(CFLAGS)
all: app
test run: app
\t./app
early:
\t@flock -s 0 <early.gate
@header rule@
main.o: main.@suffix@ @pch@ | early
\t@cc@ $(FLAGS) @use pch@ -MMD -c @prefix@main.@suffix@ -o @output@$@
library.o: library.@suffix@ | main.o
\t@cc@ $(FLAGS) -MMD -c @prefix@$< -o $@
late: | library.o
\t@flock -s 0 <late.gate
app: main.o library.o | late
\t@cc@ $(FLAGS) -o $@ main.o library.o
.PHONY: all test run early late
-include main.d library.d
"""
NINJA = """# @comment@
flags = @flags@ $$CPPFLAGS $$CFLAGS
rule compile
  command = @cc@ $flags $more -MMD -MF $out.d -c @prefix@$in -o @output@$out
  depfile = $out.d
  deps = gcc
rule link
  command = @cc@ $flags -o $out @objects@
  rspfile = $out.rsp
  rspfile_content = $in
rule gate
  command = flock -s 0 <$out.gate
rule run
  command = ./app
@header rule@
build early: gate
build main.o: compile main.@suffix@ | @pch@ || early
  more = @use pch@
build library.o: compile library.@suffix@ || main.o
build late: gate || library.o
build app: link main.o library.o || late
build test: run app
build run: run app
build all: phony app
"""
CTEST = """# @comment@
add_test(setup sh -c "sleep 0.022; echo data >fixture")
add_test(main ./app)
add_test(second sh second.sh)
add_test(cleanup sh -c "sleep 0.022; rm -f fixture")
set_tests_properties(setup PROPERTIES FIXTURES_SETUP data)
set_tests_properties(main PROPERTIES FIXTURES_REQUIRED data LABELS quick)
set_tests_properties(second PROPERTIES DEPENDS main)
set_tests_properties(cleanup PROPERTIES FIXTURES_CLEANUP data DEPENDS second)
set_tests_properties(setup main second cleanup PROPERTIES RUN_SERIAL ON)
"""

# The macro is also a dependency of the build script, so that the two are not built side by side.
CARGO = """# @comment@
[workspace]
[package]
name = "app"
edition = "2021"
[features]
extra = []
[dependencies]
macros = { path = "macros" }
[build-dependencies]
macros = { path = "macros" }
[profile.dev]
debug = @debug@
"""
CARGO_LOCK = """# This file is automatically @generated by Cargo.
# It is not intended for manual editing.
version = 4

[[package]]
name = "app"
version = "0.0.0"
dependencies = [
 "macros",
]

[[package]]
name = "macros"
version = "0.0.0"
"""
NEXTEST = """[profile.default]
test-threads = 1
success-output = "immediate"
[profile.lenient]
retries = 1
"""
# How much the test has printed when it is killed depends on the machine's load.
HASTY_NEXTEST = """[profile.default]
failure-output = "never"
slow-timeout = { period = "100ms", terminate-after = 1, grace-period = "0s" }
"""
RUST_MACRO = """#[proc_macro]
pub fn setting(_: proc_macro::TokenStream) -> proc_macro::TokenStream {
    @if gates@std::fs::File::open("late.gate").unwrap().lock_shared().unwrap();
    format!("{:?}", format!("@library@ {:?}", std::env::var("@macro reads@"))).parse().unwrap()
}
"""
RUST_SCRIPT = r"""use std::{env::var, fs};
fn main() {
    std::thread::sleep(std::time::Duration::from_millis(22));
    @if gates@fs::File::open("early.gate").unwrap().lock_shared().unwrap();
    let text = format!("@header@ {:?} {:?}", var("@script reads@"), var("NUM_JOBS"));
    fs::write(var("OUT_DIR").unwrap() + "/made.txt", text).unwrap();
    println!("cargo::rerun-if-changed=build.rs\ncargo::rerun-if-env-changed=@script reads@");
    println!("cargo::rustc-check-cfg=cfg(special)");
}
"""
RUST_MAIN = r"""use std::{env::var, fs};
extern "C" {
    #[allow(dead_code)]
    fn getpgrp() -> u32;
    fn write(descriptor: i32, data: *const u8, length: usize) -> isize;
}
fn main() {
    let behaviour = fs::read_to_string("behaviour").unwrap();
    let pause = if behaviour == "slow" { 600 } else { 22 };
    std::thread::sleep(std::time::Duration::from_millis(pause));
    println!("@main@ {} {:?}", macros::setting!(), option_env!("@compiler reads@"));
    println!("{}", include_str!(concat!(env!("OUT_DIR"), "/made.txt")));
    println!("{} {} {}", cfg!(special), cfg!(feature = "extra"), cfg!(debug_assertions));
    @shows@
    for name in fs::read_to_string("names").unwrap().lines() {
        println!("{name}={:?}", var(name));
    }
    println!("descriptor {}", unsafe { write(9, b"report\n".as_ptr(), 7) });
    if behaviour == "talks" {
        (0..3000).for_each(|n| println!("{n:60}"));
    }
    assert!(behaviour != "fails");
    assert!(behaviour != "flaky" || var("NEXTEST_ATTEMPT").is_ok_and(|it| it != "1"));
}
#[test]
fn first() { main() }
#[test]
#[ignore]
fn second() { main() }
"""
RUST_SHOWS = [
    'println!("{}", file!());',
    'println!("{}", env!("CARGO_MANIFEST_DIR"));',
    'println!("{:?}", var("EDITOR"));',
    "let unused = 1;",
    # Not with `cargo run`: that program is the command itself, which is a child of evalmesh.
    'println!("leader {}", cfg!(test) && unsafe { getpgrp() } == std::process::id());',
]
