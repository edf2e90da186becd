package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// This test needs DOCS, the folder of the manual.
func TestTheReferenceMatchesTheCode(t *testing.T) {
	page, err := os.ReadFile(filepath.Join(os.Getenv("DOCS"), "api-go.md"))
	if err != nil {
		t.Fatal("set DOCS: ", err)
	}
	var documented, exported []string
	for _, block := range strings.Split(string(page), "```go\n")[1:] {
		code, _, _ := strings.Cut(block, "```")
		documented = append(documented, declarations(t, "api-go.md", code)...)
	}
	files, _ := filepath.Glob("*/*.go")
	for _, file := range files {
		if !strings.HasSuffix(file, "_test.go") {
			exported = append(exported, declarations(t, file, nil)...)
		}
	}
	if len(exported) == 0 {
		t.Fatal("found no source files")
	}
	for _, item := range exported {
		if !slices.Contains(documented, item) {
			t.Error("missing from the reference: ", item)
		}
	}
	for _, item := range documented {
		if !slices.Contains(exported, item) {
			t.Error("only in the reference: ", item)
		}
	}
}

// declarations returns one line for each exported function, method, type, field, constant and variable.
func declarations(t *testing.T, name string, source any) (lines []string) {
	file, err := parser.ParseFile(token.NewFileSet(), name, source, 0)
	if err != nil {
		t.Fatal(err)
	}
	add := func(parts ...string) { lines = append(lines, file.Name.Name+": "+strings.Join(parts, " ")) }
	ast.Inspect(file, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.FuncDecl:
			receiver := ""
			if node.Recv != nil {
				receiver = strings.TrimPrefix(types.ExprString(node.Recv.List[0].Type), "*")
			}
			if node.Name.IsExported() && (receiver == "" || token.IsExported(receiver)) {
				add(fields(node.Recv, false), node.Name.Name, fields(node.Type.TypeParams, true), types.ExprString(node.Type))
			}
		case *ast.TypeSpec:
			if !node.Name.IsExported() {
				break
			}
			structure, isStruct := node.Type.(*ast.StructType)
			if !isStruct {
				add("type", node.Name.Name, fields(node.TypeParams, true), types.ExprString(node.Type))
				break
			}
			add("type", node.Name.Name, fields(node.TypeParams, true), "struct")
			for _, field := range structure.Fields.List {
				if len(field.Names) == 0 {
					add(node.Name.Name, "embeds", types.ExprString(field.Type))
				}
				for _, name := range field.Names {
					if name.IsExported() {
						add(node.Name.Name+"."+name.Name, types.ExprString(field.Type))
					}
				}
			}
		case *ast.ValueSpec:
			for _, name := range node.Names {
				if name.IsExported() && node.Type != nil && len(node.Values) == 1 {
					add(name.Name, types.ExprString(node.Type), "=", types.ExprString(node.Values[0]))
				} else if name.IsExported() {
					add(name.Name)
				}
			}
		default:
			return true
		}
		return false
	})
	return lines
}

func fields(list *ast.FieldList, named bool) (text string) {
	if list == nil {
		return ""
	}
	for _, field := range list.List {
		for _, name := range field.Names {
			if named {
				text += name.Name + " "
			}
		}
		text += types.ExprString(field.Type)
	}
	return text
}
