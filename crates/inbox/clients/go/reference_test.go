package main

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"strings"
	"testing"
)

// go vet has no check for missing doc comments.
func TestEveryExportedDeclarationHasADocComment(t *testing.T) {
	files, _ := filepath.Glob("*/*.go")
	if len(files) == 0 {
		t.Fatal("found no source files")
	}
	positions := token.NewFileSet()
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(positions, name, nil, parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		ast.FileExports(file)
		for _, declaration := range file.Decls {
			if lacksComment(declaration) {
				t.Error("no doc comment at ", positions.Position(declaration.Pos()))
			}
		}
	}
}

func lacksComment(declaration ast.Decl) bool {
	switch declaration := declaration.(type) {
	case *ast.GenDecl:
		return declaration.Doc == nil && declaration.Tok != token.IMPORT
	case *ast.FuncDecl:
		isPublic := true
		if declaration.Recv != nil {
			isPublic = ast.IsExported(strings.TrimPrefix(types.ExprString(declaration.Recv.List[0].Type), "*"))
		}
		return declaration.Doc == nil && isPublic
	}
	return false
}
