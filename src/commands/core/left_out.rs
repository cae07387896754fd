//! Redis 8 command families that are deliberately unsupported.

const VECTOR_SETS: &str =
    "VADD VCARD VDIM VEMB VGETATTR VINFO VISMEMBER VLINKS VRANDMEMBER VRANGE VREM VSETATTR VSIM";
const ARRAYS: &str = "ARCOUNT ARDEL ARDELRANGE ARGET ARGETRANGE ARGREP ARINFO ARINSERT ARLASTITEMS ARLEN ARMGET ARMSET \
                      ARNEXT AROP ARRING ARSCAN ARSEEK ARSET";

/// Each unsupported family, with its command names or their common prefix.
const FAMILIES: [(&str, &str); 8] = [
    ("this part of search", "FT."),
    ("time series", "TS."),
    ("vector sets", VECTOR_SETS),
    ("arrays", ARRAYS),
    ("cuckoo filters", "CF."),
    ("count-min sketches", "CMS."),
    ("top-k", "TOPK."),
    ("t-digests", "TDIGEST."),
];

/// Returns the unsupported family that `command` belongs to, if any.
pub(super) fn family_of(command: &str) -> Option<&'static str> {
    let stem = command.split_inclusive('.').next()?;
    let has_it = |names: &str| names.split(' ').any(|name| name.eq_ignore_ascii_case(stem));
    FAMILIES
        .into_iter()
        .find(|(_, names)| has_it(names))
        .map(|(family, _)| family)
}
