//! Finds the files that the kernel opens during `exec`: the interpreter of a script and the dynamic
//! loader of an ELF binary.
//!
//! To cache a command's result, the `observe` module learns its input files from its system calls.
//! These files are inputs too, but appear in no call.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::filter::NATIVE_ARCH;

/// How many interpreters the kernel follows: that of a script may be a script too.
const MAX_INTERPRETER_DEPTH: usize = 5;
/// How many bytes of a file the kernel reads to find out how to run it.
const HEAD_LEN: usize = 256;

/// The result of [`inspect`].
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Program {
    /// The other files that the kernel opens.
    pub(super) interpreters: Vec<PathBuf>,
    /// Whether the binary is 32-bit or for another architecture. Its system calls then have other
    /// numbers and cannot be decoded.
    pub(super) is_foreign: bool,
    /// Whether it is setuid or setgid, or has file capabilities. Observing a command can keep
    /// these from taking effect.
    pub(super) gains_privileges: bool,
}

impl Program {
    /// Whether glibc's loader starts it, which makes an intercepted call before the program runs.
    pub(super) fn has_loader(&self) -> bool {
        let name = self.interpreters.last().and_then(|path| path.file_name());
        name.is_some_and(|name| name.as_bytes().starts_with(b"ld-linux"))
            && !self.is_foreign
            && !self.gains_privileges
    }
}

/// Inspects a file that is about to be executed. `cwd` supplies the base for a relative interpreter
/// path. An unreadable file yields no interpreters.
pub(super) fn inspect(file: &Path, cwd: impl Fn() -> PathBuf) -> Program {
    let mut program = Program::default();
    let mut next = file.to_owned();
    for _ in 0..MAX_INTERPRETER_DEPTH {
        let gains_privileges = is_privileged(&next);
        let Ok(opened) = File::open(&next) else {
            program.gains_privileges = gains_privileges; // it may be execute-only
            break;
        };
        let mut head = [0; HEAD_LEN];
        let Ok(head_len) = opened.read_at(&mut head, 0) else { break };
        let head = &head[..head_len];
        let is_script = head.starts_with(b"#!");
        if !is_script {
            program.gains_privileges = gains_privileges; // the kernel ignores setuid of scripts
        }
        let interpreter = if is_script {
            interpreter_of_script(head)
        } else if head.starts_with(b"\x7fELF") {
            program.is_foreign |= !is_native(head);
            loader(&opened, head)
        } else {
            None
        };
        let Some(interpreter) = interpreter else { break };
        next = if interpreter.is_absolute() { interpreter } else { cwd().join(interpreter) };
        program.interpreters.push(next.clone());
        if !is_script {
            break;
        }
    }
    program
}

fn interpreter_of_script(head: &[u8]) -> Option<PathBuf> {
    let line = head[2..].split(|byte| *byte == b'\n').next()?;
    let mut words = line.split(|byte| matches!(byte, b' ' | b'\t' | 0));
    Some(OsStr::from_bytes(words.find(|word| !word.is_empty())?).into())
}

/// Whether an ELF header describes a 64-bit binary for this architecture.
fn is_native(head: &[u8]) -> bool {
    const ELFCLASS64: u8 = 2;
    // Compare `EI_CLASS` and `e_machine`. The latter is the low 16 bits of an `AUDIT_ARCH_*` value
    // such as `NATIVE_ARCH`.
    let machine = NATIVE_ARCH.to_le_bytes();
    head.get(4) == Some(&ELFCLASS64) && head.get(18..20) == Some(&machine[..2])
}

/// The path of the loader that an ELF file asks for, in its program header of kind `PT_INTERP`.
fn loader(file: &File, head: &[u8]) -> Option<PathBuf> {
    /// How many program headers are read. Longer tables do not occur.
    const MAX_HEADERS: u16 = 512;
    let u64_at = |data: &[u8], at: usize| {
        data.get(at..at + 8).and_then(|bytes| bytes.try_into().ok()).map(u64::from_le_bytes)
    };
    let u16_at = |at: usize| Some(u16::from_le_bytes(head.get(at..at + 2)?.try_into().ok()?));
    // `e_phoff`, `e_phentsize` and `e_phnum`.
    let (table_offset, header_len, count) = (u64_at(head, 32)?, u16_at(54)?, u16_at(56)?);
    let mut headers = vec![0; usize::from(header_len) * usize::from(count.min(MAX_HEADERS))];
    file.read_exact_at(&mut headers, table_offset).ok()?;
    let header = headers
        .chunks_exact(usize::from(header_len).max(1))
        .find(|header| header.starts_with(&libc::PT_INTERP.to_le_bytes()))?;
    // `p_offset` and `p_filesz`.
    let (offset, len) = (u64_at(header, 8)?, u64_at(header, 32)?);
    let mut path = vec![0; usize::try_from(len).ok()?.min(libc::PATH_MAX as usize)];
    file.read_exact_at(&mut path, offset).ok()?;
    path.truncate(path.iter().position(|byte| *byte == 0)?);
    Some(OsStr::from_bytes(&path).into())
}

/// Whether executing a file grants privileges, through setuid, setgid or capabilities.
fn is_privileged(file: &Path) -> bool {
    let Ok(metadata) = fs::metadata(file) else { return false };
    let mode = metadata.mode();
    let is_own_file = metadata.uid() == rustix::process::geteuid().as_raw();
    // The setgid bit takes effect only together with group execute permission.
    (mode & libc::S_ISUID != 0 && !is_own_file)
        || mode & (libc::S_ISGID | libc::S_IXGRP) == libc::S_ISGID | libc::S_IXGRP
        || rustix::fs::getxattr(file, c"security.capability", &mut [0_u8; 64]).is_ok()
}
