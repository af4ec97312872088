//! Recognizes common constructs in the text of makefiles and scripts.

use std::collections::BTreeSet;

use memchr::memmem;

use crate::commands::key::variables;

/// The code of a makefile, and the lines that are certainly comments. A `#` is text in a recipe, in
/// a `define`, and within a call that is continued from the line before.
pub(super) fn split_makefile(text: &[u8]) -> (Vec<u8>, Vec<u8>) {
    // It may read itself.
    if ["$(file", "${file"].iter().any(|call| memmem::find(text, call.as_bytes()).is_some()) {
        return (text.to_vec(), Vec::new());
    }
    let (mut code, mut comments) = (Vec::new(), Vec::new());
    let mut open_defines = 0_usize;
    let mut is_continued = false;
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        if line.starts_with(b"#") && open_defines == 0 && !is_continued {
            comments.extend(line);
        } else {
            code.extend(line);
            if line.split(u8::is_ascii_whitespace).any(|word| word == b"define") {
                open_defines += 1;
            } else if line.trim_ascii_end() == b"endef" && !is_continued {
                open_defines = open_defines.saturating_sub(1);
            }
        }
        is_continued = line.trim_ascii_end().ends_with(b"\\");
    }
    (code, comments)
}

/// Whether code takes the name of its directory, as in `$(notdir $(CURDIR))`. The outputs do not
/// show that if the project has the same name.
pub(super) fn asks_for_folder_name(code: &[u8]) -> bool {
    const IDIOMS: [&str; 8] = [
        "cwd().name",
        "__file__).parent.name",
        "__file__).resolve().parent.name",
        "PWD##*/",
        "/, ,$(CURDIR)",
        "pwd | xargs basename",
        "notdir $(abspath .)",
        "notdir $(realpath .)",
    ];
    const DIRECTORIES: [&str; 8] =
        ["CURDIR", "MAKEFILE_LIST", "PWD", "pwd", "cwd", "getcwd", "__dirname", "toplevel"];
    const ON_THE_WAY: [&str; 12] = [
        "shell", "os", "process", "patsubst", "dir", "abspath", "realpath", "lastword", "git",
        "rev", "parse", "show",
    ];
    let is_directory = |name: &str| {
        DIRECTORIES.contains(&name) || is_assigned(name, code, |it| DIRECTORIES.contains(&it))
    };
    let statements = |start: &'static str| {
        let rests = memmem::find_iter(code, start).map(|at| &code[at..]);
        rests.filter_map(|rest| rest.split(|byte| b";\n".contains(byte)).next())
    };
    let calls = ["notdir", "basename"].into_iter().flat_map(statements);
    let arguments: BTreeSet<_> = calls
        .filter_map(|call| variables::words(call).skip(1).find(|word| !ON_THE_WAY.contains(word)))
        .collect();
    let takes_in_cmake = |statement: &[u8]| {
        let words: Vec<_> = variables::words(statement).collect();
        words.windows(2).any(|pair| {
            ["_SOURCE_DIR", "_LIST_DIR"].iter().any(|end| pair[0].ends_with(end))
                && ["NAME", "NAME_WE", "FILENAME", "STEM"].contains(&pair[1])
        })
    };
    IDIOMS.iter().any(|idiom| memmem::find(code, idiom.as_bytes()).is_some())
        || arguments.into_iter().any(is_directory)
        || ["get_filename_component", "cmake_path"]
            .into_iter()
            .flat_map(statements)
            .any(takes_in_cmake)
}

/// Whether code has a statement `name = ..` with such a word in its value.
fn is_assigned(name: &str, code: &[u8], is_wanted: impl Fn(&str) -> bool) -> bool {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let starts =
        memmem::find_iter(code, name).filter(|at| !code[..*at].last().is_some_and(is_in_word));
    let mut values = starts.filter_map(|at| {
        let rest = &code[at + name.len()..];
        let operator = rest.iter().position(|byte| !b" \t:?".contains(byte))?;
        rest[operator..].strip_prefix(b"=")?.split(|byte| *byte == b'\n').next()
    });
    values.any(|value| variables::words(value).any(&is_wanted))
}

/// Whether code asks the processor for its features, which takes no system call.
pub(super) fn asks_processor(code: &[u8]) -> bool {
    ["cpuid", "__builtin_cpu_", "_feature_detected!", "_source_runs", "_SOURCE_RUNS"]
        .iter()
        .any(|word| memmem::find(code, word.as_bytes()).is_some())
        && !code.contains(&0)
}

/// Whether code reads the `PATH` for more than to extend it.
pub(super) fn examines_path(code: &[u8]) -> bool {
    let reads_path = |code: &str| variables::read_in(code).any(|name| name == "PATH");
    let extends_path = |line: &str| {
        let words = variables::words(line.as_bytes()).filter(|word| *word == "PATH");
        let [target, _] = words.collect::<Vec<_>>()[..] else { return false };
        let (before, rest) = line.split_at(target.as_ptr().addr() - line.as_ptr().addr());
        let value = rest[target.len()..].trim_start_matches(['"', '\'', ']', ' ', '\t', '+']);
        !["$", "${", "$("].iter().any(|start| before.ends_with(start))
            && value.starts_with(['=', ':', ','])
            && !value.starts_with("==")
            && reads_path(value)
    };
    let code = variables::with_calls_joined(&String::from_utf8_lossy(code));
    code.lines().any(|line| line.contains("PATH") && reads_path(line) && !extends_path(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_the_current_directory_is_told_from_that_of_a_file() {
        for code in [
            "$(notdir $(CURDIR))",
            "$(basename \"$PWD\")",
            "basename $(git rev-parse --show-toplevel)",
            "path.basename(process.cwd())",
            "path.basename(__dirname)",
            "Path.cwd().name",
            "ROOT := $(CURDIR)\nNAME := $(notdir $(ROOT))",
            "here=$(cd ..; pwd)\nbasename \"$here\"",
            "get_filename_component(NAME ${CMAKE_CURRENT_LIST_DIR} NAME)",
            "cmake_path(GET PROJECT_SOURCE_DIR FILENAME name)",
        ] {
            assert!(asks_for_folder_name(code.as_bytes()), "{code}");
        }
        for code in [
            "$(notdir $(SOURCES)) $(CURDIR)",
            "basename $0; pwd",
            "basename",
            "MY_FILE = $(CURDIR)\nFILE = a.c\n$(notdir $(FILE))",
            "get_filename_component(UP ${CMAKE_CURRENT_LIST_DIR} DIRECTORY)",
        ] {
            assert!(!asks_for_folder_name(code.as_bytes()), "{code}");
        }
    }

    #[test]
    fn examining_the_path_is_told_from_extending_it() {
        for (code, examines) in [
            ("export PATH=bin:$PATH", false),
            ("export PATH := $(CURDIR)/bin:$(PATH)", false),
            ("env['PATH'] = 'bin:' + os.environ.get(\n'PATH')", false),
            ("{ PATH: `bin:${process.env.PATH}` }", false),
            ("os.Setenv(\"PATH\", dir+os.Getenv(\"PATH\"))", false),
            ("echo $PATH", true),
            ("case :$PATH: in *:bin:*) ;; *) echo add bin to your PATH", true),
            ("assert 'bin' in os.environ['PATH'], 'PATH lacks bin'", true),
            ("os.environ.get(\n'PATH')", true),
        ] {
            assert_eq!(examines_path(code.as_bytes()), examines, "{code}");
        }
    }
}
