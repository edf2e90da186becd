//! The text of the files in `sql/`.

use postrider_postgres::SCHEMA_SQL;

#[test]
fn a_step_that_adds_columns_tests_for_all_of_them() {
    for step in SCHEMA_SQL.split("\nif ").filter(|step| step.contains("step := 'columns of ")) {
        let step = step.split("\nend if;").next().unwrap_or_default();
        let tested = step.split(['{', '}']).nth(1).unwrap_or_default().split(',').map(str::trim);
        let added = step.split("add column if not exists ").skip(1).filter_map(|rest| rest.split(' ').next());
        assert_eq!(tested.collect::<Vec<_>>(), added.collect::<Vec<_>>());
    }
}
