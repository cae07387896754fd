//! The families of Redis 8 that are left out on purpose.

const VECTOR_SETS: &str =
    "VADD VCARD VDIM VEMB VGETATTR VINFO VISMEMBER VLINKS VRANDMEMBER VRANGE VREM VSETATTR VSIM";
const ARRAYS: &str = "ARCOUNT ARDEL ARDELRANGE ARGET ARGETRANGE ARGREP ARINFO ARINSERT ARLASTITEMS ARLEN ARMGET ARMSET \
                      ARNEXT AROP ARRING ARSCAN ARSEEK ARSET";

/// Each with the names of its commands, or their prefix up to the dot.
const FAMILIES: [(&str, &str); 8] = [
    ("search", "FT."),
    ("time series", "TS."),
    ("vector sets", VECTOR_SETS),
    ("arrays", ARRAYS),
    ("cuckoo filters", "CF."),
    ("count-min sketches", "CMS."),
    ("top-k", "TOPK."),
    ("t-digests", "TDIGEST."),
];

/// The family of a command, if it is one of these.
pub(super) fn family_of(command: &str) -> Option<&'static str> {
    let stem = command.split_inclusive('.').next()?;
    let has_it = |names: &str| names.split(' ').any(|name| name.eq_ignore_ascii_case(stem));
    FAMILIES
        .into_iter()
        .find(|(_, names)| has_it(names))
        .map(|(family, _)| family)
}
