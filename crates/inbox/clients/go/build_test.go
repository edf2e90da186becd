package main

import (
	"os/exec"
	"strings"
	"testing"
)

func TestAProducerNeedsNoBrokerDriverAndNoPackageNeedsCgo(t *testing.T) {
	for name, unwanted := range map[string][]string{"./outbox": {"amqp"}, "./...": {"needs-cgo", "gorm", "otel/sdk"}} {
		const format = "{{if not .Standard}}{{.ImportPath}} {{if .CgoFiles}}needs-cgo{{end}}{{end}}"
		listed, err := exec.Command("go", "list", "-deps", "-f", format, name).CombinedOutput()
		for _, word := range unwanted {
			if err != nil || strings.Contains(string(listed), word) {
				t.Errorf("%s must not depend on %s: %v\n%s", name, word, err, listed)
			}
		}
	}
}
