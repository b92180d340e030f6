//! Standard input, output and error.

use maxwell_kernel::guest_suspend::Pause;
use maxwell_kernel::wasi::{Exit, Input, OutputChunk, Stream, WasiConfig};

use super::harness::*;

#[test]
fn output_keeps_the_order_of_both_streams() {
    let mut guest = Guest::new(WasiConfig::default());
    assert_eq!(guest.write(1, b"out"), Ok(3));
    assert_eq!(guest.charged_bytes(), 8 + 3 + 4);
    assert_eq!(guest.write(1, b"put"), Ok(3));
    assert_eq!(guest.write(2, b"error"), Ok(5));
    assert_eq!(guest.write(1, b"more"), Ok(4));
    let chunk = |stream, data: &[u8]| OutputChunk { stream, data: data.to_vec() };
    let expected = [
        chunk(Stream::Stdout, b"output"),
        chunk(Stream::Stderr, b"error"),
        chunk(Stream::Stdout, b"more"),
    ];
    assert_eq!(guest.output.chunks(), expected);
    assert_eq!(guest.output.chunks(), []);
    assert_eq!(guest.output.queue.written_bytes(), 15);
}

/// A guest blocks when its output queue is full, and no output is lost.
#[test]
fn write_blocks_while_output_queue_is_full() {
    let config = WasiConfig { output_bytes_max: 200, ..WasiConfig::default() };
    let mut guest = Guest::new(config);
    let mut printed = Vec::new();
    for line in 0..1_000_u32 {
        let text = format!("line {line}\n");
        assert_eq!(guest.write(1, text.as_bytes()), Ok(text.len() as u32));
        printed.extend_from_slice(text.as_bytes());
        assert!(guest.output.queue.pending_bytes() < 200 + text.len() + 64);
    }
    assert!(
        guest.pauses.len() > 10 && guest.pauses.iter().all(|pause| *pause == Pause::OutputFull)
    );
    assert_eq!(guest.output.take(Stream::Stdout), printed);
}

/// Writes to a closed stream return `EPIPE`. A guest that keeps writing exits as if by `SIGPIPE`.
#[test]
fn closed_stream_returns_epipe_then_terminates_guest() {
    let mut guest = Guest::new(WasiConfig::default());
    assert_eq!(guest.write(1, b"lost"), Ok(4));
    guest.output.queue.close(Stream::Stdout);
    for _ in 1..maxwell_kernel::wasi::limits::BROKEN_WRITES_MAX {
        assert_eq!(guest.write(1, b"x"), Err(EPIPE));
    }
    assert_eq!(guest.write(2, b"still read"), Ok(10));
    assert_eq!(guest.output.chunks().len(), 1);
    let args = [1, i64::from(VECTORS), 1, i64::from(RESULT)];
    let end = guest.try_call("fd_write", &args).unwrap_err();
    assert_eq!(end.downcast_ref::<Exit>(), Some(&Exit(141)));
}

#[test]
fn vectored_write_concatenates_buffers() {
    let mut guest = Guest::new(WasiConfig::default());
    guest.put(BUFFER, b"abcdef");
    guest.put_vectors(&[(BUFFER + 3, 3), (BUFFER, 0), (BUFFER, 3), (BUFFER + 5, 1)]);
    let args = [1, i64::from(VECTORS), 4, i64::from(RESULT)];
    assert_eq!(guest.call("fd_write", &args), SUCCESS);
    assert_eq!(guest.get_u32(RESULT), 7);
    assert_eq!(guest.output.take(Stream::Stdout), b"defabcf");
    assert_eq!(guest.call("fd_write", &[1, i64::from(VECTORS), 0, i64::from(RESULT)]), SUCCESS);
    assert_eq!(guest.get_u32(RESULT), 0);
}

#[test]
fn one_call_moves_one_mebibyte_at_most() {
    let mut guest = Guest::new(WasiConfig::default());
    guest.put_vectors(&[(BUFFER, 600 << 10), (BUFFER, 600 << 10), (BUFFER, 1)]);
    let args = [1, i64::from(VECTORS), 3, i64::from(RESULT)];
    assert_eq!(guest.call("fd_write", &args), SUCCESS);
    assert_eq!(guest.get_u32(RESULT), 1 << 20);
    assert_eq!(guest.output.queue.written_bytes(), 1 << 20);
}

#[test]
fn stdin_reaches_eof() {
    let config = WasiConfig { stdin: b"0123456789".to_vec().into(), ..WasiConfig::default() };
    let mut guest = Guest::new(config);
    guest.put_vectors(&[(BUFFER, 2), (BUFFER + 2, 2)]);
    let args = [0, i64::from(VECTORS), 2, i64::from(RESULT)];
    assert_eq!(guest.call("fd_read", &args), SUCCESS);
    assert_eq!(guest.get_u32(RESULT), 4);
    assert_eq!(guest.get(BUFFER, 4), b"0123");
    assert_eq!(guest.read(0, 100), Ok(b"456789".to_vec()));
    assert_eq!(guest.read(0, 100), Ok(vec![]));
}

#[test]
fn streams_have_a_direction_and_no_offset() {
    let mut guest = Guest::new(WasiConfig::default());
    assert_eq!(guest.write(0, b"x"), Err(EBADF));
    assert_eq!(guest.read(1, 1), Err(EBADF));
    assert_eq!(guest.read(99, 1), Err(EBADF));
    let result = i64::from(RESULT);
    for fd in 0..3_i64 {
        assert_eq!(guest.call("fd_seek", &[fd, 0, 0, result]), ESPIPE);
        assert_eq!(guest.call("fd_tell", &[fd, result]), ESPIPE);
        guest.put_vectors(&[(BUFFER, 1)]);
        assert_eq!(guest.call("fd_pread", &[fd, i64::from(VECTORS), 1, 0, result]), ESPIPE);
        assert_eq!(guest.call("fd_allocate", &[fd, 0, 1]), EBADF);
        assert_eq!(guest.call("fd_filestat_set_size", &[fd, 0]), EBADF);
        assert_eq!(guest.call("fd_filestat_set_times", &[fd, 0, 0, 1]), EBADF);
        assert_eq!(guest.call("fd_sync", &[fd]), SUCCESS);
        assert_eq!(guest.call("fd_fdstat_set_flags", &[fd, 4]), SUCCESS);
        assert_eq!(guest.call("fd_filestat_get", &[fd, result]), SUCCESS);
        assert_eq!(guest.get_u64(RESULT + 16), 0, "filetype unknown");
        assert_eq!(guest.call("fd_fdstat_get", &[fd, result]), SUCCESS);
        // wasi-libc's `isatty` checks for a character device without seek and tell rights.
        let is_terminal = guest.get(RESULT, 1) == [2] && guest.get_u64(RESULT + 8) & 0x24 == 0;
        assert_eq!(is_terminal, fd == 1, "only standard output is written line by line");
        assert_eq!(guest.path_call("path_unlink_file", fd as u32, "x", &[]), ENOTDIR);
    }
}

#[test]
fn input_comes_from_a_file() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("input");
    std::fs::write(&path, "from a file").unwrap();
    let config = |path: &std::path::Path| WasiConfig {
        stdin: Input::File(path.to_owned()),
        ..WasiConfig::default()
    };
    let mut guest = Guest::new(config(&path));
    assert_eq!(guest.read(0, 5), Ok(b"from ".to_vec()));
    assert_eq!(guest.read(0, 100), Ok(b"a file".to_vec()));
    assert_eq!(guest.read(0, 100), Ok(vec![]));
    let missing = config(&temp_dir.path().join("missing"));
    assert!(maxwell_kernel::wasi::WasiContext::new(missing).is_err());
}
