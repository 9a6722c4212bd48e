// This program prints random cron expressions, each after the longest time in seconds between two of its runs, according
// to the parser of Kubernetes. An expression that is invalid or never runs gets "none". A unit test of the operator
// compares its own parser with the result:
//
//	go -C tests/data/cron run . > tests/data/cron/gaps.txt
package main

import (
	"flag"
	"fmt"
	"math/rand"
	"strconv"
	"strings"
	"time"

	"github.com/robfig/cron/v3"
)

type field struct {
	min, max int
	names    []string
}

var fields = []field{
	{0, 59, nil},
	{0, 23, nil},
	{1, 31, nil},
	{1, 12, strings.Fields("jan FEB mar apr May jun jul aug sep oct nov dec")},
	{0, 6, strings.Fields("sun MON tue Wed thu fri sat")},
}

// item returns one item of a list. Some are in a syntax that only other parsers know.
func (f field) item(random *rand.Rand) string {
	low := f.min + random.Intn(f.max-f.min+1)
	high := low + random.Intn(f.max-low+1)
	spell := func(value int) string {
		if f.names != nil && random.Intn(3) == 0 {
			return f.names[value-f.min]
		}
		return strconv.Itoa(value)
	}
	choices := []string{"*", "*", "?", spell(low), spell(low), spell(low) + "-" + spell(high)}
	if random.Intn(25) == 0 {
		choices = []string{"", "L", "1W", "1#2", "*-3", "+2", "02", "1-2-3", "*/0", "0", "3-1", strconv.Itoa(f.max + 1)}
	}
	steps := []string{"", "", "", "/1", "/2", "/" + strconv.Itoa(1+random.Intn(f.max+5))}
	return choices[random.Intn(len(choices))] + steps[random.Intn(len(steps))]
}

func expression(random *rand.Rand) string {
	var parts []string
	for _, field := range fields {
		part := field.item(random)
		for random.Intn(4) == 0 {
			part += "," + field.item(random)
		}
		parts = append(parts, part)
	}
	return strings.Join(parts, " ")
}

func longestGap(text string) string {
	schedule, err := cron.ParseStandard(text)
	if err != nil {
		return "none"
	}
	run := schedule.Next(time.Date(2023, 12, 31, 23, 59, 59, 0, time.UTC))
	if run.IsZero() {
		return "none"
	}
	var longest time.Duration
	// The time from the first run of a day to its last one. Only the first day is visited run by run.
	firstRun, span := run, time.Duration(-1)
	for run.Year() < 2052 {
		next := schedule.Next(run)
		longest = max(longest, next.Sub(run))
		if next.Truncate(24*time.Hour) != run.Truncate(24*time.Hour) {
			if span < 0 {
				span = run.Sub(firstRun)
			}
			next = next.Add(span)
		}
		run = next
	}
	return strconv.Itoa(int(longest.Seconds()))
}

func main() {
	count := flag.Int("count", 500, "the number of random expressions")
	seed := flag.Int64("seed", 1, "the seed of the expressions")
	flag.Parse()
	texts := strings.Fields("@yearly @annually @monthly @weekly @daily @midnight @hourly @reboot")
	texts = append(texts, "0 3 */1 * 0", "0 3 1 * */1", "0 0 29 2 *", "0 0 30 2 *", "0 0 * * 7", "0 0 0 * * *")
	random := rand.New(rand.NewSource(*seed))
	for range *count {
		texts = append(texts, expression(random))
	}
	for _, text := range texts {
		fmt.Println(longestGap(text), text)
	}
}
