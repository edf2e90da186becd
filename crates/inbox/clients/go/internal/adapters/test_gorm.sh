# Runs gorm_test.go in the project of the manual's GORM example. It needs CLIENTS, the shared tables, and the same
# DATABASE_URL as the library's tests.
set -eu
project=$PWD
mkdir -p scenarios
cp "$CLIENTS/go/internal/adapters/gorm_test.go" scenarios
for file in "$CLIENTS"/go/inbox/*_test.go; do
    if grep -q '^package inbox_test' "$file"; then
        cp "$file" scenarios
    fi
done
go test -c -o scenarios.test scenarios/*.go
cd "$CLIENTS/go/inbox"
"$project/scenarios.test" -test.run TestGORM -test.timeout 10m
