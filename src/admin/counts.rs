//! Counts in words, for the texts that operators read.

pub(crate) fn count_of_copies(count: usize) -> String {
    match count {
        1 => "1 copy".to_owned(),
        _ => format!("{count} copies"),
    }
}

pub(crate) fn count_of_nodes(count: usize) -> String {
    match count {
        0 => "no node".to_owned(),
        1 => "1 node".to_owned(),
        _ => format!("{count} nodes"),
    }
}
