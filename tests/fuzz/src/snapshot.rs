//! The reader of snapshots returns ascending keys or an error for any file, and never reads beyond its end.
//!
//! An input is a bbolt file. The target corrects the checksums of its meta pages.
#![no_main]

use quorate_storage::backup::{Image, ImageError};
use quorate_storage::fs::{FileSystem as _, OpenMode};
use quorate_storage::os_fs::OsFs;

fn correct_checksums(file: &mut [u8]) {
    for page in [0, 1024, 2048, 4096] {
        if let Some(meta) = file.get_mut(page + 16..page + 80)
            && meta.starts_with(&0xED0C_DAED_u32.to_le_bytes())
        {
            let fnv1a =
                |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
            let checksum = meta[..56].iter().fold(0xcbf2_9ce4_8422_2325, fnv1a);
            meta[56..].copy_from_slice(&checksum.to_le_bytes());
        }
    }
}

fn read(image: Image) -> Result<(), ImageError> {
    for bucket in image.buckets().filter_map(|name| str::from_utf8(name).ok()) {
        let (expected, mut records, mut last) =
            (image.last_key(bucket)?, image.records(bucket), None);
        while let Some((key, _)) = records.next_record()? {
            assert!(last.as_ref() < Some(&key));
            last = Some(key);
        }
        // A restore takes the revision of the new cluster from the last key.
        assert_eq!(last, expected);
    }
    // The digest comes last, so that a wrong one hides nothing.
    image.check_digest()
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut bytes = input.to_vec();
    correct_checksums(&mut bytes);
    let path = tempfile::NamedTempFile::new_in("/dev/shm").unwrap().into_temp_path();
    std::fs::write(&path, bytes).unwrap();
    let result = Image::open(OsFs.open(&path, OpenMode::Existing).unwrap(), &path).and_then(read);
    assert!(!matches!(result, Err(ImageError::Io { .. })), "{result:?}");
});
