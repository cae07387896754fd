//! Derives a command's arity from its [syntax](super::syntax) at compile time.

/// Returns the number of arguments, including the name; negative for "at least".
pub(super) const fn arity_of(syntax: &str) -> i16 {
    let (least, allows_more) = measure(&mut syntax.as_bytes());
    if allows_more { -1 - least } else { 1 + least }
}

/// Consumes a command's syntax string up to the closing bracket of the current group. Returns the group's minimum argument count,
/// and whether it accepts more.
const fn measure(syntax: &mut &[u8]) -> (i16, bool) {
    let (mut least, mut allows_more, mut in_word) = (0, false, false);
    while let [byte, rest @ ..] = *syntax {
        *syntax = rest;
        match byte {
            b']' | b'>' => break,
            b'[' => {
                measure(syntax);
                allows_more = true;
            }
            b'<' => {
                let (inner, more) = measure(syntax);
                // A required choice `<...>` takes at least one argument, even if each alternative is optional.
                least += if inner == 0 { 1 } else { inner };
                allows_more |= more;
            }
            b'|' => {
                let (other, more) = measure(syntax);
                let fewest = if other < least { other } else { least };
                return (fewest, allows_more || more || other != least);
            }
            b' ' => {}
            _ if in_word => {}
            _ => least += 1,
        }
        in_word = !matches!(byte, b' ' | b'[' | b'<');
    }
    (least, allows_more)
}
