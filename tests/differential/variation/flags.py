"""Real flags, variables and options, in groups whose members exclude each other.

A choice that a tool refuses is a trial too: the command must then fail in the same way.
"""


def choices(text):
    """The alternatives of a text in which `|` and line breaks separate them."""
    return [it.strip() for it in text.replace("\n", "|").split("|") if it.strip()]


# gcc seeds the names in LTO objects and the stamps of coverage notes at random, unless it is given
# a seed. So those flags come with `-frandom-seed`. With `-pipe`, the assembler has no temporary
# file whose name it could record.
C = {
    "optimization": choices("-O0 | -O1 | -O2 | -O2 | -O3 | -Os | -Og | -Ofast | -O2 -fno-inline"),
    "debugging": choices("""
        -g | -g1 | -g3 | -ggdb | -gdwarf-4 | -g -gz | -g -gz=zlib | -g3 -gz | -g -gsplit-dwarf
        -g -Wa,--compress-debug-sections=zlib | -g -Wl,--compress-debug-sections=zlib | -g -g0
        -g -fdebug-types-section | -g -gno-record-gcc-switches | -g -grecord-gcc-switches
        -pipe -Wa,-g | -pipe -Wa,-g,--compress-debug-sections=zlib | --debug | --debug -gz
        -g -gcolumn-info | -frecord-gcc-switches | -g -fno-eliminate-unused-debug-types"""),
    "paths": choices("""
        -ffile-prefix-map={here}=. | -ffile-prefix-map={here}=/src | -fdebug-prefix-map={here}=.
        -fmacro-prefix-map={here}=. | -ffile-prefix-map={here}/include=inc
        -ffile-prefix-map=/usr=/u | -ffile-prefix-map={top}=/t | -ffile-prefix-map={home}=/h
        -ffile-prefix-map={here}=. -fdebug-prefix-map={here}={here}
        -DPLACE={here} | -DPLACE={home} | -DPLACE={top}/a | -DPLACE={top}/home"""),
    "headers": choices("""
        -Iinclude | -I{here}/include | -I{here}/other | -Iother | -I{home}/include
        -isystem include | -isystem {here}/include | -iquote {here}/other | -idirafter other
        -include other/extra.h | -include {here}/include/extra.h | -imacros other/extra.h
        -I{top}/outside | -I{top}/a/include | -Imissing | -Wp,-Iother | -Xpreprocessor -Iother"""),
    "whole program": choices("""
        -flto -frandom-seed=1 | -flto -ffat-lto-objects -frandom-seed=1 | -fno-lto
        -flto -g -frandom-seed=1 | --coverage -frandom-seed=1 | -ftest-coverage -frandom-seed=1
        -fprofile-arcs -frandom-seed=1 | -fsanitize=undefined | -finstrument-functions"""),
    "code": choices("""
        -fPIC | -fPIE | -fno-plt | -fcommon | -fwrapv | -ftrapv | -funsigned-char | -fshort-enums
        -ffast-math | -fno-builtin | -fno-strict-aliasing | -fomit-frame-pointer | -funroll-loops
        -fno-omit-frame-pointer | -fstack-protector-all | -fstack-clash-protection | -fexceptions
        -fcf-protection=full | -ffunction-sections -fdata-sections | -fvisibility=hidden
        -fno-asynchronous-unwind-tables | -ftrivial-auto-var-init=zero | -fno-ident | -pthread
        -march=native | -mtune=native | -march=x86-64-v2 | -msse4.2 | -mno-red-zone | -pipe
        -mcmodel=large | -falign-functions=64 | -fmerge-all-constants | -fno-jump-tables
        -fpatchable-function-entry=2 | -fno-such-flag"""),
    "macros": choices("""
        -DMODE=1 | -DMODE=2 | -D MODE=3 | -DMODE=1 -UMODE | -Wp,-DMODE=4 | -DNDEBUG | -D_GNU_SOURCE
        -D_FORTIFY_SOURCE=2 | -D_FILE_OFFSET_BITS=64 | -DMODE=__LINE__ | -DMODE=__COUNTER__
        -DPLACE=__FILE__ | -DPLACE=__BASE_FILE__ | -DMODE=undeclared | -trigraphs"""),
    "messages": choices("""
        -Wall | -Wall -Wextra | -Wall -Werror | -w | -pedantic | -Wconversion | -Wshadow | -H
        -Wall -fdiagnostics-color=always | -Wall -fmessage-length=40 | -Wall -fno-show-column
        -Wall -fdiagnostics-parseable-fixits | -Wall -Wfatal-errors | -Wmissing-declarations"""),
    "other outputs": choices("""
        -save-temps | -save-temps=obj | -fstack-usage | -MD | -MP | -MT other | -Wa,-adhln=listing
        -Wp,-MD,more.d | -fverbose-asm -save-temps | -Wl,-Map=app.map
        -Wl,--dependency-file=link.d"""),
    "linking": choices("""
        -s | -no-pie | -rdynamic | -static-libgcc | -Wl,--gc-sections | -Wl,--as-needed | -lm
        -Wl,--build-id=sha1 | -Wl,--build-id=none | -Wl,-z,now | -Wl,-z,norelro | -Wl,-O1
        -Wl,-z,noexecstack | -Wl,--hash-style=both | -Wl,-rpath,{here}/lib | -Wl,-rpath,{home}/lib
        -fuse-ld=gold | -fuse-ld=bfd | -fuse-ld=lld | -Wl,--defsym=mark=1 | -Wl,--trace | -lmissing
        -Wl,--version-script=exports.map | -Wl,@link.rsp | -L{here}/other | -Wl,--wrap=puts"""),
}

# A series starts with some of these. A compiler with a rare flag may be no part, and a series that
# always had one would say nothing about parts.
USUAL_C = {
    "optimization": choices("-O1 | -O2 | -Os"),
    "debugging": choices("-g | -g | -g3 | -g -gz"),
    "paths": choices("-ffile-prefix-map={here}=. | -fdebug-prefix-map={here}=."),
    "headers": choices("-Iinclude | -I{here}/include | -I{home}/include | -isystem include"),
    "messages": choices("-Wall"),
}
USUAL_RUST = {"debugging": ["-Cdebuginfo=1"], "paths": ["--remap-path-prefix={here}=."]}

# These replace the group "own" when the compiler changes.
OWN = {
    "gcc": choices("""
        -fdump-tree-original | -fcallgraph-info | -fopt-info-all=notes | -fanalyzer | -fno-ipa-cp
        -specs=extra.specs | -Wall -fdiagnostics-format=json | -fno-working-directory
        -fworking-directory -save-temps | -gstrict-dwarf | -fno-canonical-system-headers
        -wrapper /usr/bin/env | -B{here}/other/"""),
    "clang": choices("""
        -flto=thin | -fembed-bitcode | -gline-tables-only | -g -gembed-source | -g -fdebug-macro
        -fdebug-compilation-dir=. | -ffile-compilation-dir=. | -fno-integrated-as | -Weverything
        -fno-integrated-cc1 | --config ./clang.cfg | -Xclang -DMODE=5 | -frecord-command-line
        -fsave-optimization-record | -Wall -fdiagnostics-absolute-paths | -MJ entry.json
        -Wall --serialize-diagnostics messages.dia | -Xclang -debug-info-kind=limited
        -Xclang -fprofile-instrument=clang -Xclang -fcoverage-mapping | -Rpass=inline"""),
    "rustc": choices("""
        --cfg special | -Coverflow-checks=off | -Cdebug-assertions=off | -Cforce-frame-pointers
        -Ctarget-cpu=native | -Ctarget-feature=+sse4.2 | -Ccodegen-units=1 | -Cmetadata=x
        -Csymbol-mangling-version=v0 | -Crelro-level=off | -Cembed-bitcode=yes | -Cno-redzone
        -Cforce-unwind-tables | -Cno-such-flag"""),
}

RUST = {
    "optimization": choices("-Copt-level=0 | -Copt-level=1 | -Copt-level=s | -O"),
    "debugging": choices("""
        -Cdebuginfo=0 | -Cdebuginfo=1 | -Cdebuginfo=line-tables-only | -Cdebuginfo=2
        -Cdebuginfo=2 -Cdwarf-version=5 | -Cdebuginfo=1 -Csplit-debuginfo=unpacked"""),
    "paths": choices("""
        --remap-path-prefix={here}=. | --remap-path-prefix={home}=/h | --remap-path-prefix=src=s
        --remap-path-prefix={top}/a=/a | -L{here}/src | -Clink-arg=-Wl,-rpath,{here}"""),
    "messages": choices("-Dwarnings | -Awarnings | -Wmissing-docs | --cap-lints=allow"),
    "linking": choices("""
        -Cstrip=symbols | -Cstrip=debuginfo | -Crpath | -Clink-arg=-Wl,--build-id=none
        -Clink-arg=-Wl,--compress-debug-sections=zlib | -Clink-arg=-Wl,-z,now | -Clinker=gcc"""),
}

# The projects' code reads these. All but the first two are ambient.
READ_BY_CODE = ["FLAVOUR", "CI", "EDITOR", "USER", "TERM_PROGRAM", "BUILD_ID", "GITHUB_RUN_ID"]

VARIABLES = {
    "LC_ALL": ["C.UTF-8", "POSIX"],
    "TZ": ["UTC", "Asia/Tokyo"],
    "TERM": ["dumb", "xterm"],
    "COLUMNS": ["40"],
    "NO_COLOR": ["1"],
    "TMPDIR": ["{top}/tmp"],
    "PATH": ["{path}:/usr/games", "{top}/outside:{path}", "{top}/wrappers:{path}"],
    "LD_LIBRARY_PATH": ["{top}/outside", "{here}/other"],
    "LD_RUN_PATH": ["/opt/lib", "{here}/lib"],
    "SOURCE_DATE_EPOCH": ["1", "1000000000"],
}
C_VARIABLES = {
    "CPATH": ["include", "other", "{here}/include", "{here}/other", "{home}/include"],
    "C_INCLUDE_PATH": ["other", "{here}/include", "{top}/outside"],
    "CPLUS_INCLUDE_PATH": ["other", "{here}/include", "{top}/outside"],
    "LIBRARY_PATH": ["{here}/other"],
    "COMPILER_PATH": ["{top}/wrappers"],
    "GCC_COLORS": ["", "warning=01;32"],
    "CCC_OVERRIDE_OPTIONS": ["+-DMODE=6", "#+-g"],
    "MAKEFLAGS": choices("-i | -k | -j2 | -e | -r | FLAVOUR=m | EDITOR=m | CPPFLAGS=-DMODE=7"),
    "CPPFLAGS": ["-DMODE=8", "-Iother"],
}
CTEST_VARIABLES = {"CTEST_OUTPUT_ON_FAILURE": ["1"], "CTEST_PARALLEL_LEVEL": ["2"]}
RUST_VARIABLES = {
    "CARGO_BUILD_JOBS": ["1", "3", "5"],
    "CARGO_INCREMENTAL": ["1"],
    "CARGO_PROFILE_DEV_DEBUG": ["1", "line-tables-only"],
    "CARGO_PROFILE_DEV_OPT_LEVEL": ["1"],
    "CARGO_TERM_COLOR": ["always"],
    "RUSTC_WRAPPER": ["/usr/bin/env"],
    "RUSTC_BOOTSTRAP": ["1"],
    "RUST_MIN_STACK": ["16777216"],
    "RUST_TEST_NOCAPTURE": ["1"],
    "MAKEFLAGS": ["-i", "FLAVOUR=make"],
}
NEXTEST_VARIABLES = {"NEXTEST_RETRIES": ["1"], "NEXTEST_PROFILE": ["lenient"]}

OPTIONS = {
    "make": choices("-k | -i | -j2 | -B | -n | -r | -e | -w | -j2 -O | FLAVOUR=x | EDITOR=x"),
    "ninja": choices("-j1 | -j3 | -k0 | -n | -d keepdepfile"),
    "ctest": choices("""
        --timeout 600 | -j2 | -R main | -E second | -L quick | -FS data | -FC data | -N | -C Debug
        --repeat until-pass:2 | --repeat until-fail:2 | --stop-on-failure | --output-on-failure"""),
    "cargo": choices("--features extra | --release | -j1 | -j3 | --locked"),
    "cargo test": choices("""
        --features extra | -j3 | --no-fail-fast | second | -- --nocapture | -- --include-ignored
        -- --ignored | -- --list | -- --skip first | -- --format pretty"""),
    "nextest": choices("""
        --retries 1 | --retries 2 | --profile lenient | --no-capture | --no-fail-fast
        --run-ignored all | --features extra | --partition count:1/2 | -E test(first)"""),
}
# Options without and with a time limit that the slow test exceeds. They select only that test,
# since on a busy machine any other one might exceed it too.
TIME_LIMITS = {
    "ctest": ("-R main -FA data", "-R main -FA data --timeout 0.1"),
    "nextest": ("", "--config-file .config/hasty.toml"),
}
RETRIES = {"ctest": ["--repeat until-pass:2"], "nextest": ["--retries 1", "--profile lenient"]}

# For the shell's `ulimit`, which counts a file's size in blocks of 512 bytes.
LIMITS = choices("-f 200 | -f 200 | -f 8 | -f 40000 | -n 64 | -s 4096 | -t 600 | -c 0 | -v 8000000")
