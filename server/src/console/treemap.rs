//! Divides a rectangle into tiles that are nearly square, and whose areas match given sizes.
//!
//! See Bruls, Huizing and van Wijk, "Squarified Treemaps". The tiles form strips along the shorter side of the free
//! space. A strip takes the next tile as long as that makes its most elongated tile more square.

/// Width divided by height. The real box is near this ratio on most screens.
const ASPECT_RATIO: f64 = 1.25;

/// A rectangle in percent of the whole.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tile {
    pub(super) x: f64,
    pub(super) y: f64,
    pub(super) width: f64,
    pub(super) height: f64,
}

/// Returns a tile for each size. The sizes must be positive, and should descend.
pub(super) fn layout(sizes: &[u64]) -> Vec<Tile> {
    let mut free = Tile { x: 0.0, y: 0.0, width: 100.0 * ASPECT_RATIO, height: 100.0 };
    let total: f64 = sizes.iter().map(|size| *size as f64).sum();
    let areas =
        Vec::from_iter(sizes.iter().map(|size| *size as f64 / total * free.width * free.height));

    let mut tiles = Vec::new();
    let mut rest = &areas[..];
    while !rest.is_empty() {
        let side = free.width.min(free.height);
        let is_best =
            |len: &usize| elongation(&rest[..len + 1], side) > elongation(&rest[..*len], side);
        let (strip, later) = rest.split_at((1..rest.len()).find(is_best).unwrap_or(rest.len()));
        place(strip, &mut free, &mut tiles);
        rest = later;
    }
    let in_percent =
        |tile: Tile| Tile { x: tile.x / ASPECT_RATIO, width: tile.width / ASPECT_RATIO, ..tile };
    tiles.into_iter().map(in_percent).collect()
}

/// Returns the highest ratio of the sides of any tile in a strip.
fn elongation(strip: &[f64], side: f64) -> f64 {
    let thickness = strip.iter().sum::<f64>() / side;
    let ratios = strip.iter().map(|area| area / thickness / thickness);
    ratios.map(|ratio| ratio.max(1.0 / ratio)).fold(0.0, f64::max)
}

/// Appends the tiles of a strip, and takes their area from the free space.
fn place(strip: &[f64], free: &mut Tile, tiles: &mut Vec<Tile>) {
    let is_column = free.width >= free.height;
    let side = free.width.min(free.height);
    let strip_area: f64 = strip.iter().sum();
    // Rounding may have used up the free space before a tiny tile.
    let thickness = (strip_area / side).min(free.width.max(free.height));
    let mut offset = 0.0;
    for area in strip {
        let length = side * area / strip_area;
        tiles.push(if is_column {
            Tile { y: free.y + offset, width: thickness, height: length, ..*free }
        } else {
            Tile { x: free.x + offset, width: length, height: thickness, ..*free }
        });
        offset += length;
    }
    if is_column {
        free.x += thickness;
        free.width -= thickness;
    } else {
        free.y += thickness;
        free.height -= thickness;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUNDING: f64 = 1e-4;

    #[test]
    fn tiles_match_sizes_and_never_overlap() {
        let mut random = fastrand::Rng::with_seed(quorate_seeds::seed(1));
        for len in 1..60 {
            let mut sizes =
                Vec::from_iter((0..len).map(|_| (random.u64(..) >> random.u32(..64)).max(1)));
            sizes.sort_by_key(|size| std::cmp::Reverse(*size));
            let total: f64 = sizes.iter().map(|size| *size as f64).sum();
            let tiles = layout(&sizes);
            for (at, tile) in tiles.iter().enumerate() {
                let share = tile.width * tile.height / 1e4;
                assert!((share - sizes[at] as f64 / total).abs() < ROUNDING, "{tile:?}");
                assert!((tile.x + tile.width).max(tile.y + tile.height) < 100.0 + ROUNDING);
                let is_behind = |earlier: &Tile| {
                    earlier.x + earlier.width < tile.x + ROUNDING
                        || earlier.y + earlier.height < tile.y + ROUNDING
                };
                assert!(tiles[..at].iter().all(is_behind), "{tiles:?}");
            }
        }
    }

    #[test]
    fn equal_tiles_are_nearly_square() {
        for tile in layout(&[7; 20]) {
            assert!((0.5..2.0).contains(&(tile.width * ASPECT_RATIO / tile.height)), "{tile:?}");
        }
    }
}
