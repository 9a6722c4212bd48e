//! Aligns the tables that `quorate` and the kubectl plugin print.

/// Returns a line for each row, with two spaces between the columns. A column is as wide as its longest cell, in characters.
pub fn align<Row: AsRef<[String]>>(rows: &[Row]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.as_ref().get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let columns = rows.iter().map(|row| row.as_ref().len()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let line = |row: &Row| {
        let cells =
            row.as_ref().iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}  "));
        cells.collect::<String>().trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_measured_in_characters() {
        let rows = [["éé", "a"], ["x", "long"], ["y", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(align(&rows), "éé  a\nx   long\ny");
    }
}
