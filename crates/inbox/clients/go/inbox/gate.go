package inbox

import "sync"

// gate lets a handler run while no other does, across the ordinary workers and those for retries. A handler that
// waits to run alone keeps others from starting.
type gate struct{ mutex sync.RWMutex }

func (g *gate) enter(alone bool) {
	if alone {
		g.mutex.Lock()
	} else {
		g.mutex.RLock()
	}
}

func (g *gate) leave(alone bool) {
	if alone {
		g.mutex.Unlock()
	} else {
		g.mutex.RUnlock()
	}
}
