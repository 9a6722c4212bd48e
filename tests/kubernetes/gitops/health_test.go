// Package gitops checks the shipped health checks for Argo CD and Flux against statuses of the operator.
package gitops

import (
	"slices"
	"testing"
)

type expectation struct{ argo, flux string }

var (
	healthy     = expectation{"Healthy", "Current"}
	progressing = expectation{"Progressing", "InProgress"}
	degraded    = expectation{"Degraded", "InProgress"}
	failed      = expectation{"Degraded", "Failed"}
)

// expectations is the table in `docs/contributing/operator.md`. A key is a kind with its true conditions, or for users and
// quotas the reason. A paused cluster without any of those conditions has the key "Paused".
var expectations = map[string]expectation{
	"QuorateCluster unreported":       progressing,
	"QuorateCluster":                  progressing,
	"QuorateCluster Ready":            healthy,
	"QuorateCluster Hibernated":       healthy,
	"QuorateCluster Paused":           degraded,
	"QuorateCluster Degraded":         degraded,
	"QuorateCluster Degraded Stalled": failed,

	"QuorateBackup unreported": progressing,
	"QuorateBackup":            progressing,
	"QuorateBackup Ready":      healthy,
	"QuorateBackup Stalled":    failed,

	"QuorateBackupSchedule unreported":     progressing,
	"QuorateBackupSchedule":                progressing,
	"QuorateBackupSchedule Ready":          healthy,
	"QuorateBackupSchedule Ready Degraded": {"Degraded", "Current"},
	"QuorateBackupSchedule Degraded":       degraded,

	"QuorateUser unreported":        progressing,
	"QuorateUser NoCluster":         progressing,
	"QuorateUser WaitingForCluster": progressing,
	"QuorateUser works":             healthy,
	"QuorateUser NoTls":             degraded,
	"QuorateUser AuthDisabled":      degraded,
	"QuorateUser LoginFailed":       degraded,
	"QuorateUser NameTaken":         degraded,
	"QuorateUser PasswordProblem":   degraded,
	"QuorateUser SecretProblem":     degraded,

	"QuorateQuota unreported":          progressing,
	"QuorateQuota NoCluster":           progressing,
	"QuorateQuota Loading":             progressing,
	"QuorateQuota MemberNotResponding": progressing,
	"QuorateQuota works":               healthy,
	"QuorateQuota NoMembers":           healthy,
	"QuorateQuota OldRelease":          degraded,
	"QuorateQuota NeedsRestart":        degraded,
	"QuorateQuota FileNotWritten":      degraded,
	"QuorateQuota InvalidFile":         degraded,
	"QuorateQuota InvalidSpec":         failed,
	"QuorateQuota DuplicatePrefix":     failed,
}

func TestSnippetsGiveTheDocumentedHealth(t *testing.T) {
	if *recording != "" {
		record(t, *recording)
	}
	isCovered := map[string]bool{}
	for _, found := range append(read(t, recorded), read(t, written)...) {
		isCovered[found.state()] = true
		t.Run(found.name(), func(t *testing.T) {
			expected, isKnown := expectations[found.state()]
			if !isKnown {
				t.Fatalf("add the state %q to `expectations`", found.state())
			}
			health, message := argoHealth(t, found.object)
			if actual := (expectation{health, fluxStatus(t, found)}); actual != expected {
				t.Errorf("the checks give %v instead of %v", actual, expected)
			}
			isQuoted := func(own condition) bool { return own.Message == message }
			if !found.isStale() && !slices.ContainsFunc(found.Status.Conditions, isQuoted) {
				t.Errorf("Argo CD shows %q, which is the message of no condition", message)
			}
		})
	}
	for state := range expectations {
		if !isCovered[state] {
			t.Errorf("no object in `statuses` has the state %q", state)
		}
	}
}
