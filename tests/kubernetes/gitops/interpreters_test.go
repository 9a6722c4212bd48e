package gitops

// This file runs the files in `operator/gitops` as Argo CD and Flux do, with the interpreters that they use. The
// contracts are those of `util/lua` in Argo CD 3.1, and of `runtime/cel` in fluxcd/pkg.

import (
	"os"
	"strings"
	"testing"

	"cel.dev/cel-go/cel"
	lua "github.com/yuin/gopher-lua"
	"go.yaml.in/yaml/v3"
)

const (
	argoFile = "../../../operator/gitops/argocd-cm.yaml"
	fluxFile = "../../../operator/gitops/flux-kustomization.yaml"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// decode reads YAML or JSON, and refuses a field that `into` lacks. As in Kubernetes, integers stay integers.
func decode(t *testing.T, text string, into any) {
	t.Helper()
	decoder := yaml.NewDecoder(strings.NewReader(text))
	decoder.KnownFields(true)
	must(t, decoder.Decode(into))
}

func readFile(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	must(t, err)
	return string(text)
}

// argoHealth returns the health and the message that Argo CD would show.
func argoHealth(t *testing.T, object map[string]any) (health, message string) {
	var configMap struct{ Data map[string]string }
	decode(t, readFile(t, argoFile), &configMap)
	var overrides map[string]map[string]string
	decode(t, configMap.Data["resource.customizations"], &overrides)
	group, _, _ := strings.Cut(object["apiVersion"].(string), "/")

	// By default, a script from the ConfigMap gets neither `string` nor `math`.
	state := lua.NewState(lua.Options{SkipOpenLibs: true})
	defer state.Close()
	lua.OpenBase(state)
	lua.OpenTable(state)
	state.SetTop(0)
	state.SetGlobal("obj", luaValue(state, object))
	must(t, state.DoString(overrides[group+"/*"]["health.lua"]))
	result, isTable := state.Get(-1).(*lua.LTable)
	if !isTable {
		t.Fatalf("the script for %s/* returns no table", group)
	}
	return lua.LVAsString(result.RawGetString("status")), lua.LVAsString(result.RawGetString("message"))
}

func luaValue(state *lua.LState, value any) lua.LValue {
	switch value := value.(type) {
	case bool:
		return lua.LBool(value)
	case int:
		return lua.LNumber(value)
	case float64:
		return lua.LNumber(value)
	case string:
		return lua.LString(value)
	case []any:
		list := state.NewTable()
		for _, item := range value {
			list.Append(luaValue(state, item))
		}
		return list
	case map[string]any:
		table := state.NewTable()
		for key, item := range value {
			table.RawSetString(key, luaValue(state, item))
		}
		return table
	}
	return lua.LNil
}

// fluxStatus returns the status that Flux would compute: Current, InProgress or Failed.
func fluxStatus(t *testing.T, found fixture) string {
	var kustomization struct {
		Spec struct {
			Wait   bool
			Checks []struct {
				APIVersion            string `yaml:"apiVersion"`
				InProgress            string `yaml:"inProgress"`
				Kind, Failed, Current string
			} `yaml:"healthCheckExprs"`
		}
	}
	decode(t, readFile(t, fluxFile), &kustomization)
	if !kustomization.Spec.Wait {
		t.Fatal("without `wait`, Flux checks no object")
	}
	for _, check := range kustomization.Spec.Checks {
		if check.APIVersion != found.APIVersion || check.Kind != found.Kind {
			continue
		}
		switch {
		case found.isStale(), holds(t, check.InProgress, found.object):
			return "InProgress"
		case holds(t, check.Failed, found.object):
			return "Failed"
		case holds(t, check.Current, found.object):
			return "Current"
		}
		return "InProgress"
	}
	t.Fatalf("%s has no expressions for %s", fluxFile, found.Kind)
	return ""
}

// holds evaluates an optional expression. Flux checks no types, and makes each top-level field a variable.
func holds(t *testing.T, expression string, object map[string]any) bool {
	if expression == "" {
		return false
	}
	environment, err := cel.NewEnv(cel.OptionalTypes())
	must(t, err)
	parsed, issues := environment.Parse(expression)
	must(t, issues.Err())
	program, err := environment.Program(parsed, cel.EvalOptions(cel.OptOptimize))
	must(t, err)
	result, _, err := program.Eval(object)
	must(t, err)
	return result.Value().(bool)
}
