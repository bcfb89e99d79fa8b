//! Encodes requests, for tools that are clients of a node or of a Redis server.

use std::io::{self, Write};

/// Writes a request as a RESP array of bulk strings: the command's name, followed by its arguments.
///
/// # Errors
/// Returns the writer's error. Part of the request may have been written.
pub fn write_request(writer: &mut impl Write, arguments: &[impl AsRef<[u8]>]) -> io::Result<()> {
    write!(writer, "*{}\r\n", arguments.len())?;
    for argument in arguments.iter().map(AsRef::as_ref) {
        write!(writer, "${}\r\n", argument.len())?;
        writer.write_all(argument)?;
        writer.write_all(b"\r\n")?;
    }
    Ok(())
}

/// Returns the bytes that [`write_request`] writes.
#[must_use]
pub fn encode_request(arguments: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut request = Vec::new();
    // Writing to a vector cannot fail.
    let _ = write_request(&mut request, arguments);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_an_array_of_bulk_strings() {
        assert_eq!(encode_request(&["SET", "", "a\r\nb"]), b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$4\r\na\r\nb\r\n");
    }
}
